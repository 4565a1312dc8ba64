// Runs NCCL's launches one after another. A GPU may do so too, so ranks whose orders differ deadlock here.
#include <condition_variable>
#include <deque>
#include <mutex>
#include <thread>

#include "device.h"

namespace standin {
namespace {

struct Jobs {
  std::mutex lock;
  std::condition_variable changed;
  std::deque<std::function<void()>> queue;
  uint64_t submitted = 0;
  uint64_t finished = 0;
};

void run_jobs() {
  auto& jobs = get_singleton<Jobs>();
  std::unique_lock guard(jobs.lock);
  while (true) {
    jobs.changed.wait(guard, [&] { return !jobs.queue.empty(); });
    auto job = std::move(jobs.queue.front());
    jobs.queue.pop_front();
    guard.unlock();
    job();
    guard.lock();
    ++jobs.finished;
    jobs.changed.notify_all();
  }
}

}  // namespace

uint64_t submit_job(std::function<void()> job) {
  auto& jobs = get_singleton<Jobs>();
  std::lock_guard guard(jobs.lock);
  if (!jobs.submitted) std::thread(run_jobs).detach();
  jobs.queue.push_back(std::move(job));
  jobs.changed.notify_all();
  return ++jobs.submitted;
}

void await_job(uint64_t number) {
  auto& jobs = get_singleton<Jobs>();
  std::unique_lock guard(jobs.lock);
  jobs.changed.wait(guard, [&] { return jobs.finished >= number; });
}

bool has_finished_job(uint64_t number) {
  auto& jobs = get_singleton<Jobs>();
  std::lock_guard guard(jobs.lock);
  return jobs.finished >= number;
}

}  // namespace standin
