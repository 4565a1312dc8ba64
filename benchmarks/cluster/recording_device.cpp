// The device of null_device.cpp, with a journal of its kernels, memory, events and waits. journal.py lists the entries.

#define RECORDING_DEVICE
#include "null_device.cpp"

#include <string>

namespace {

std::string journal;

// Appends a line: the host's clock, the current stream, `text` and `numbers`.
template <class... Numbers>
void note(const std::string& text, Numbers... numbers) {
  journal += std::to_string(-shape_nanoseconds) + " ";
  journal += std::to_string(Guard::current_stream) + " " + text;
  ((journal += " " + std::to_string(numbers)), ...);
  journal += "\n";
}

struct RecordingAllocator : AddressAllocator {
  static void release(void* address) { note("free", size_t(address)); }

  DataPtr allocate(size_t size) override {
    DataPtr block = AddressAllocator::allocate(size);
    if (size <= MAX_REAL_BYTES) return block;
    note("allocate", size_t(block.get()), size);
    return {block.get(), block.get(), release, DEVICE};
  }
} recording_allocator;

// An event is the number of its latest recording.
struct RecordingGuard : Guard {
  static inline size_t last_event = 0;

  void record(void** event, const Stream& stream, DeviceIndex, EventFlag) const override {
    *event = reinterpret_cast<void*>(++last_event);
    note("record", stream.id(), last_event);
  }
  void block(void* event, const Stream& stream) const override { note("wait", stream.id(), size_t(event)); }
  void synchronizeEvent(void* event) const override { note("sync_event", size_t(event)); }
  void synchronizeStream(const Stream& stream) const override { note("sync", stream.id()); }
};

// Returns the bytes of the device's tensors in `value`. An expanded tensor counts with its storage.
size_t count_bytes(const IValue& value) {
  size_t total = 0;
  if (value.isTensorList()) {
    for (const Tensor& tensor : value.toTensorVector()) total += count_bytes(tensor);
  } else if (value.isTensor() && value.toTensor().defined() && !value.toTensor().is_cpu()) {
    total = std::min(value.toTensor().nbytes(), value.toTensor().storage().nbytes());
  }
  return total;
}

bool only_overwrites(const std::string& name) {
  return name.find("copy_") != name.npos || name.find("zero_") != name.npos || name.find("fill_") != name.npos;
}

// A kernel moves each argument and each new result once, and an argument that it updates twice.
void record_launch(const OperatorHandle& op, Stack* stack) {
  const FunctionSchema& schema = op.schema();
  if (is_view(schema) || schema.name() == "aten::record_stream") return count_launch(op, stack);
  size_t first = stack->size() - schema.arguments().size(), moved = 0;
  bool has_new_results = true;
  for (size_t i = 0; i < schema.arguments().size(); ++i) {
    const Argument& argument = schema.arguments()[i];
    const IValue& value = (*stack)[first + i];
    bool is_written = argument.alias_info() && argument.alias_info()->isWrite();
    bool is_updated = is_written && !argument.is_out() && !only_overwrites(schema.name());
    moved += count_bytes(value) * (is_updated ? 2 : 1);
    if (is_written && value.isTensor()) has_new_results = false;
  }
  count_launch(op, stack);
  for (size_t i = first; has_new_results && i < stack->size(); ++i) moved += count_bytes((*stack)[i]);
  note("kernel " + schema.name(), moved);
}

Tensor& record_copy(Tensor& target, const Tensor& source, bool non_blocking) {
  note(source.is_cpu() ? "kernel upload" : "kernel aten::copy_", count_bytes(target) + count_bytes(source));
  if (target.is_cpu() && !non_blocking) note("sync", Guard::current_stream);
  return copy(target, source, non_blocking);
}

Scalar record_read(const Tensor& x) {
  note("sync", Guard::current_stream);
  return read_scalar(x);
}

C10_REGISTER_GUARD_IMPL(PrivateUse1, RecordingGuard);

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<&record_launch>());
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  allocator = &recording_allocator;
  register_operators<&record_launch, &record_copy, &record_read>(library);
}

}  // namespace

// journal.py calls these.
extern "C" void add_note(const char* text) { note(text); }
extern "C" const char* read_journal() { return journal.c_str(); }
