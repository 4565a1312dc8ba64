// A torch device without memory, whose kernels only count. It is in C++ so that an operator costs what torch's
// dispatcher costs, and makes no Python call. recording_device.cpp includes this file and extends it.

#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <cstring>
#include <ctime>

using namespace c10;
using at::Tensor;
using torch::jit::Stack;

// null_device.py reads these.
extern "C" {
long long launches;
long long host_reads;         // waits of the host for the device
// Subtracted from the host's clock: the CPU time in meta kernels, which a real device does not spend. The recording
// device's clock stands still, and journal.py advances it by lowering this.
long long shape_nanoseconds;
}

namespace {

constexpr auto TYPE = DeviceType::PrivateUse1;
const Device DEVICE(TYPE, 0);
const DispatchKeySet KEYS(DispatchKey::PrivateUse1);
// Blocks up to this size have memory, because DDP sends its bucket indices through the device.
constexpr size_t MAX_REAL_BYTES = 1 << 14;

long long read_thread_nanoseconds() {
#ifdef RECORDING_DEVICE
  return 0;
#else
  timespec time;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  return time.tv_sec * 1000000000LL + time.tv_nsec;
#endif
}

// Gives large blocks distinct addresses that nothing is mapped to.
struct AddressAllocator : Allocator {
  size_t next_address = size_t(1) << 56;

  DataPtr allocate(size_t size) override {
    if (size <= MAX_REAL_BYTES) {
      void* block = aligned_alloc(64, (size / 64 + 1) * 64);
      return {block, block, free, DEVICE};
    }
    void* address = reinterpret_cast<void*>(next_address);
    next_address += (size / 512 + 1) * 512;
    return {address, DEVICE};
  }

  void copy_data(void*, const void*, size_t) const override {}
} address_allocator;
Allocator* allocator = &address_allocator;

void resize_storage(const Storage& storage, size_t size) {
  storage.set_data_ptr_noswap(allocator->allocate(size));
  storage.set_nbytes(size);
}

struct Guard : impl::DeviceGuardImplInterface {
  static inline thread_local StreamId current_stream = 0;
  static inline StreamId last_stream = 0;

  DeviceType type() const override { return TYPE; }
  Device exchangeDevice(Device) const override { return DEVICE; }
  Device getDevice() const override { return DEVICE; }
  void setDevice(Device) const override {}
  void uncheckedSetDevice(Device) const noexcept override {}
  DeviceIndex deviceCount() const noexcept override { return 1; }

  Stream getStream(Device) const override { return Stream(Stream::UNSAFE, DEVICE, current_stream); }
  Stream getDefaultStream(Device) const override { return Stream(Stream::UNSAFE, DEVICE, 0); }
  Stream getNewStream(Device, int) const override { return Stream(Stream::UNSAFE, DEVICE, ++last_stream); }
  Stream exchangeStream(Stream stream) const override {
    Stream previous = getStream(DEVICE);
    current_stream = stream.id();
    return previous;
  }

  void record(void**, const Stream&, DeviceIndex, EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  void synchronizeEvent(void*) const override { ++host_reads; }
  void synchronizeStream(const Stream&) const override { ++host_reads; }
};

struct Hooks : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  Allocator* getPinnedMemoryAllocator() const override { return GetAllocator(kCPU); }
  void resizePrivateUse1Bytes(const Storage& storage, size_t size) const override { resize_storage(storage, size); }
};

// Returns the counterpart of an argument or result on the meta device, or on this one. CPU tensors stay as they are.
IValue mirror(const IValue& value, bool to_meta) {
  if (value.isDevice()) return to_meta ? Device(kMeta) : DEVICE;
  if (value.isTensorList()) {
    List<Tensor> tensors;
    for (const Tensor& tensor : value.toTensorVector()) tensors.push_back(mirror(tensor, to_meta).toTensor());
    return tensors;
  }
  if (!value.isTensor() || !value.toTensor().defined() || value.toTensor().is_cpu()) return value;
  const Tensor& x = value.toTensor();
  if (to_meta) return Tensor(at::detail::empty_strided_meta(x.sizes(), x.strides(), x.scalar_type()));
  return Tensor(at::detail::empty_strided_generic(x.sizes(), x.strides(), allocator, KEYS, x.scalar_type()));
}

bool is_view(const FunctionSchema& schema) {
  if (schema.name() == "aten::set_") return true;
  const AliasInfo* alias = schema.returns().empty() ? nullptr : schema.returns()[0].alias_info();
  return alias && !alias->isWrite();
}

// Takes the shapes of the results from the meta kernel: resizes `outputs`, or pushes new tensors if there are none.
void infer_results(const OperatorHandle& op, Stack values, const Stack& outputs, Stack* stack) {
  long long start = read_thread_nanoseconds();
  for (IValue& value : values) value = mirror(value, true);
  op.callBoxed(&values);
  for (size_t i = 0; i < values.size(); ++i) {
    IValue result = mirror(values[i], false);
    if (outputs.empty()) {
      stack->push_back(result);
    } else if (const Tensor& tensor = result.toTensor(); tensor.numel() > 0) {
      TensorImpl* output = outputs[i].toTensor().unsafeGetTensorImpl();
      output->set_storage_keep_dtype(tensor.storage());
      output->set_sizes_and_strides(tensor.sizes(), tensor.strides());
    }
  }
  shape_nanoseconds += read_thread_nanoseconds() - start;
}

// Stands in for every operator that has no kernel below.
void count_launch(const OperatorHandle& op, Stack* stack) {
  const FunctionSchema& schema = op.schema();
  if (is_view(schema)) return op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
  Stack arguments = torch::jit::pop(*stack, schema.arguments().size());
  if (schema.name() == "aten::record_stream") return;
  ++launches;

  Stack outputs;
  bool has_shapes = schema.is_mutable();
  for (size_t i = 0; i < arguments.size(); ++i) {
    const AliasInfo* alias = schema.arguments()[i].alias_info();
    if (alias && alias->isWrite() && arguments[i].isTensor()) {
      outputs.push_back(arguments[i]);
      has_shapes &= arguments[i].toTensor().numel() > 0;
    }
  }
  if (!has_shapes) infer_results(op, std::move(arguments), outputs, stack);
  for (size_t i = 0; i < std::min(outputs.size(), schema.returns().size()); ++i) stack->push_back(outputs[i]);
}

// Small integer tensors keep their values. Everything else arrives on the CPU as zeros.
Tensor& copy(Tensor& target, const Tensor& source, bool non_blocking) {
  ++launches;
  if (target.is_cpu() && !non_blocking) ++host_reads;
  bool has_memory = target.storage().nbytes() <= MAX_REAL_BYTES && source.storage().nbytes() <= MAX_REAL_BYTES;
  if (has_memory && target.nbytes() == source.nbytes() && !target.is_floating_point() && target.is_contiguous()) {
    memcpy(target.data_ptr(), source.data_ptr(), target.nbytes());
  } else if (target.is_cpu()) {
    target.zero_();
  }
  return target;
}

Tensor empty(IntArrayRef size, std::optional<ScalarType> dtype, std::optional<Layout>, std::optional<Device>,
             std::optional<bool>, std::optional<MemoryFormat> format) {
  return at::detail::empty_generic(size, allocator, KEYS, dtype_or_default(dtype), format);
}

Tensor empty_strided(IntArrayRef size, IntArrayRef stride, std::optional<ScalarType> dtype, std::optional<Layout>,
                     std::optional<Device>, std::optional<bool>) {
  return at::detail::empty_strided_generic(size, stride, allocator, KEYS, dtype_or_default(dtype));
}

const Tensor& resize(const Tensor& x, IntArrayRef size, std::optional<MemoryFormat>) {
  x.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  size_t needed = x.nbytes() + x.storage_offset() * x.itemsize();
  if (needed > x.storage().nbytes()) resize_storage(x.storage(), needed);
  return x;
}

Scalar read_scalar(const Tensor&) {
  ++host_reads;
  return 0;
}

template <auto launch_kernel, auto copy_kernel, auto scalar_kernel>
void register_operators(torch::Library& library) {
  SetAllocator(TYPE, allocator);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("resize_", resize);
  library.impl("copy_", copy_kernel);
  library.impl("_local_scalar_dense", scalar_kernel);
  // CUDA has fused kernels for these; torch's default would launch one per tensor.
  for (const char* name : {"_foreach_copy_", "_foreach_zero_", "_foreach_add_.List", "_foreach_sub_.List",
                           "_foreach_mul_.Scalar", "_chunk_cat.out", "split_with_sizes_copy.out"}) {
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<launch_kernel>());
  }
}

#ifndef RECORDING_DEVICE
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<&count_launch>());
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) { register_operators<&count_launch, &copy, &read_scalar>(library); }
#endif

}  // namespace
