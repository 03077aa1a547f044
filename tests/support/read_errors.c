/* An LD_PRELOAD library that fails reads with EIO. See read_errors.py. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fnmatch.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

/* The flag is a symbolic link whose target is a pattern, so it appears atomically and needs no read(). */
static int should_fail(int descriptor) {
    char pattern[PATH_MAX] = "", path[PATH_MAX] = "", name[PATH_MAX];
    const char *flag = getenv("READ_ERRORS_FLAG");
    int saved_errno = errno, matches = 0;
    if (flag && readlink(flag, pattern, PATH_MAX - 1) > 0) {
        snprintf(name, PATH_MAX, "/proc/self/fd/%d", descriptor);
        matches = readlink(name, path, PATH_MAX - 1) > 0 && fnmatch(pattern, path, 0) == 0;
    }
    if (matches) {
        snprintf(name, PATH_MAX, "%s.hit", flag);
        mkdir(name, 0700);
    }
    errno = matches ? EIO : saved_errno;
    return matches;
}

#define FORWARD(function, descriptor, failure, ...)  \
    static __typeof__(function) *real;               \
    if (!real) real = dlsym(RTLD_NEXT, #function);   \
    return should_fail(descriptor) ? failure : real(__VA_ARGS__)

ssize_t read(int fd, void *to, size_t size) { FORWARD(read, fd, -1, fd, to, size); }
ssize_t pread(int fd, void *to, size_t size, off_t at) { FORWARD(pread, fd, -1, fd, to, size, at); }
ssize_t pread64(int fd, void *to, size_t size, off64_t at) { FORWARD(pread64, fd, -1, fd, to, size, at); }

/* RocksDB reads MANIFEST, CURRENT and OPTIONS through stdio, whose own calls of read() cannot be intercepted. */
size_t fread_unlocked(void *to, size_t size, size_t count, FILE *file) {
    FORWARD(fread_unlocked, fileno(file), 0, to, size, count, file);
}
