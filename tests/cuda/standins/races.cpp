// Finds two accesses to the same device memory, one of them a write, that no event orders.
#include <algorithm>
#include <mutex>
#include <optional>
#include <set>

#include "device.h"

namespace standin {
namespace {

struct Access {
  int stream;
  uint64_t tick;
  bool writes;
  const std::string* operation;

  std::string describe() const {
    return *operation + (writes ? " writes" : " reads") + " in stream " + std::to_string(stream);
  }
};

// Addresses with one history: the last write, and the last read of each stream since then.
struct Range {
  uintptr_t end;
  std::optional<Access> write;
  std::map<int, Access> reads;
};

struct History {
  std::mutex lock;
  std::set<std::string> operations;
  std::map<uintptr_t, Range> ranges;  // by their first address; they do not overlap

  void split_at(uintptr_t address) {
    auto next = ranges.lower_bound(address);
    if (next == ranges.begin()) return;
    Range& previous = std::prev(next)->second;
    if (previous.end <= address) return;
    ranges[address] = previous;
    previous.end = address;
  }

  // Returns the range that starts at `address`. A gap gets a new one, which ends by `end`.
  Range& find_or_add(uintptr_t address, uintptr_t end) {
    auto next = ranges.lower_bound(address);
    if (next != ranges.end()) end = std::min(end, next->first);
    return ranges.try_emplace(address, Range{end}).first->second;
  }
};

}  // namespace

void record_access(Stream* stream, const void* address, size_t bytes, bool writes, const std::string& operation) {
  if (!bytes || map_to_host(address) == address) return;
  Clock clock = read_clock(stream);
  auto& history = get_singleton<History>();
  std::unique_lock guard(history.lock);
  Access access{stream->id, clock.ticks[stream->id], writes, &*history.operations.insert(operation).first};

  std::set<std::string> races;
  auto check_order = [&](const Access& earlier) {
    if (!clock.includes(earlier.stream, earlier.tick)) races.insert(access.describe() + " what " + earlier.describe());
  };
  uintptr_t start = reinterpret_cast<uintptr_t>(address);
  uintptr_t end = start + bytes;
  history.split_at(start);
  history.split_at(end);
  for (uintptr_t next = start; next < end;) {
    Range& range = history.find_or_add(next, end);
    if (range.write) check_order(*range.write);
    if (writes) {
      for (auto& [_, read] : range.reads) check_order(read);
    } else {
      range.reads[access.stream] = access;
    }
    next = range.end;
  }
  if (writes) {
    history.ranges.erase(history.ranges.find(start), history.ranges.lower_bound(end));
    history.ranges[start] = Range{end, access};
  }
  guard.unlock();
  for (auto& race : races) report("race", race);
}

extern "C" void standin_access(void* handle, const void* address, size_t bytes, bool writes, const char* operation) {
  record_access(find_stream(handle), address, bytes, writes, operation);
}

}  // namespace standin
