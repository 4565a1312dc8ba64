/* Runs the calls of recording.py on another build of the kernels: replay LIBRARY < calls > results
 * A call is a header, the positions of its pointers, and its memory, which begins with the job. Pointers are stored as
 * positions in that memory. A result is the kernel's status and the memory after the call. */
#include <dlfcn.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

static void require(int condition, const char *problem) {
    if (!condition) fprintf(stderr, "replay: %s\n", problem), exit(1);
}

int main(int argc, char **argv) {
    require(argc == 2, "expected the path of a library");
    void *library = dlopen(argv[1], RTLD_NOW);
    require(library != NULL, dlerror());
    struct { char name[40]; int64_t count, pointers, size; } call;
    while (fread(&call, sizeof call, 1, stdin)) {
        int (*kernel)(void *, int64_t, int64_t) = dlsym(library, call.name);
        require(kernel != NULL, dlerror());
        int64_t *positions = calloc(call.pointers, 8);
        char *memory = aligned_alloc(64, call.size);
        require(positions && memory, "out of memory");
        require(fread(positions, 8 * call.pointers, 1, stdin) && fread(memory, call.size, 1, stdin), "truncated call");
        for (int64_t i = 0; i < call.pointers; i++) *(uintptr_t *)(memory + positions[i]) += (uintptr_t)memory;
        int64_t status = kernel(memory, 0, call.count);
        for (int64_t i = 0; i < call.pointers; i++) *(uintptr_t *)(memory + positions[i]) -= (uintptr_t)memory;
        require(fwrite(&status, 8, 1, stdout) && fwrite(memory, call.size, 1, stdout), "cannot write a result");
        free(positions), free(memory);
    }
    return 0;
}
