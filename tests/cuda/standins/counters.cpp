// Counts what a program asks of the GPU, and passes findings to findings.py.
#include <atomic>
#include <mutex>

#include "device.h"

namespace standin {
namespace {

struct Counters {
  std::mutex lock;
  std::map<std::string, int64_t> values;
};

using Listener = void (*)(const char* kind, const char* text);
std::atomic<Listener> listener = nullptr;

}  // namespace

void count(const std::string& name, int64_t amount) {
  auto& counters = get_singleton<Counters>();
  std::lock_guard guard(counters.lock);
  counters.values[name] += amount;
}

void notify(const std::string& kind, const std::string& text) {
  if (Listener callback = listener) callback(kind.c_str(), text.c_str());
}

void report(const std::string& kind, const std::string& text) {
  count(kind + ": " + text);
  notify(kind, text);
}

extern "C" void standin_set_listener(Listener callback) { listener = callback; }

// Returns a line "VALUE NAME" for each counter.
extern "C" const char* standin_describe_counters() {
  thread_local std::string text;
  auto& counters = get_singleton<Counters>();
  std::lock_guard guard(counters.lock);
  text.clear();
  for (auto& [name, value] : counters.values) text += std::to_string(value) + " " + name + "\n";
  return text.c_str();
}

}  // namespace standin
