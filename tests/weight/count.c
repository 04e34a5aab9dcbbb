// Preloaded into a program, counts its allocations in the file that is its standard input.
// glibc's libmemusage reports only at the exit, and crashes there if other threads still run.

#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>

void *__libc_malloc(size_t size);
void *__libc_calloc(size_t items, size_t size);
void *__libc_realloc(void *block, size_t size);

static _Atomic uint64_t before_main, *count = &before_main;

[[gnu::constructor]] static void map_count(void) {
    count = mmap(nullptr, sizeof *count, PROT_READ | PROT_WRITE, MAP_SHARED, 0, 0);
    if (count == MAP_FAILED) abort();
}

void *malloc(size_t size) {
    ++*count;
    return __libc_malloc(size);
}

void *calloc(size_t items, size_t size) {
    ++*count;
    return __libc_calloc(items, size);
}

void *realloc(void *block, size_t size) {
    ++*count;
    return __libc_realloc(block, size);
}
