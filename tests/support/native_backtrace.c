// Prints the native stack of the thread that crashes. The handler allocates nothing, because the heap may be corrupt.

#include <execinfo.h>
#include <signal.h>
#include <unistd.h>

#define MAX_FRAMES 64

static void print_backtrace(int number) {
    static const char title[] = "\nNative stack of the thread that crashed (most recent call first):\n";
    void *frames[MAX_FRAMES];
    if (write(STDERR_FILENO, title, sizeof title - 1) > 0) {
        backtrace_symbols_fd(frames, backtrace(frames, MAX_FRAMES), STDERR_FILENO);
    }
    raise(number);  // SA_RESETHAND has restored the default action
}

void install_handlers(void) {
    void *frame;
    backtrace(&frame, 1);  // glibc's first call loads the unwinder, which allocates
    const int numbers[] = {SIGSEGV, SIGBUS, SIGABRT, SIGFPE, SIGILL};
    const struct sigaction action = {.sa_handler = print_backtrace, .sa_flags = SA_RESETHAND | SA_ONSTACK};
    for (unsigned i = 0; i < sizeof numbers / sizeof *numbers; i++) {
        sigaction(numbers[i], &action, NULL);
    }
}
