/* Clock and disk faults for the model test. A node loads this library with LD_PRELOAD.
 *
 * WARRENMQ_FAULT_FILE names a file of three native 64-bit integers, which the test changes while the node runs:
 * the offset of the system clock in seconds, the delay of each sync in milliseconds, and whether the disk is full.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

struct faults {
    int64_t clock_offset_seconds, sync_delay_ms, is_disk_full;
};

static const struct faults none;
static const volatile struct faults *faults = &none;

__attribute__((constructor)) static void map_faults(void) {
    const char *path = getenv("WARRENMQ_FAULT_FILE");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *mapping = mmap(NULL, sizeof none, PROT_READ, MAP_SHARED, file, 0);
    if (mapping == MAP_FAILED) abort();
    faults = mapping;
    close(file);
}

/* Declares `next`, the C library's version of a function. */
#define NEXT(name)                \
    static __typeof__(name) *next; \
    if (!next) next = dlsym(RTLD_NEXT, #name)

int clock_gettime(clockid_t clock, struct timespec *time) {
    NEXT(clock_gettime);
    int result = next(clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += faults->clock_offset_seconds;
    return result;
}

#define SLOW(name)                                                            \
    int name(int file) {                                                      \
        NEXT(name);                                                           \
        if (faults->sync_delay_ms) usleep(faults->sync_delay_ms * 1000);      \
        return next(file);                                                    \
    }
SLOW(fsync)
SLOW(fdatasync)

#define NO_FREE_SPACE(name, target, type)                                       \
    int name(target where, struct type *status) {                               \
        NEXT(name);                                                             \
        int result = next(where, status);                                       \
        if (result == 0 && faults->is_disk_full) status->f_bavail = status->f_bfree = 0; \
        return result;                                                          \
    }
NO_FREE_SPACE(statvfs64, const char *, statvfs64)
NO_FREE_SPACE(fstatvfs64, int, statvfs64)

/* Whether a write of `length` bytes needs space that a full disk lacks. A negative `offset` is the file position. */
static int lacks_space(int file, off64_t offset, size_t length) {
    struct stat64 status;
    if (!faults->is_disk_full || file <= STDERR_FILENO || fstat64(file, &status) || !S_ISREG(status.st_mode)) return 0;
    if (offset < 0) offset = fcntl(file, F_GETFL) & O_APPEND ? status.st_size : lseek64(file, 0, SEEK_CUR);
    if (offset + (off64_t)length <= status.st_size) return 0;
    errno = ENOSPC;
    return 1;
}

static size_t total_length(const struct iovec *parts, int count) {
    size_t length = 0;
    while (count--) length += parts[count].iov_len;
    return length;
}

ssize_t write(int file, const void *bytes, size_t length) {
    NEXT(write);
    return lacks_space(file, -1, length) ? -1 : next(file, bytes, length);
}

ssize_t writev(int file, const struct iovec *parts, int count) {
    NEXT(writev);
    return lacks_space(file, -1, total_length(parts, count)) ? -1 : next(file, parts, count);
}

ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t offset) {
    NEXT(pwrite64);
    return lacks_space(file, offset, length) ? -1 : next(file, bytes, length, offset);
}

ssize_t pwritev64(int file, const struct iovec *parts, int count, off64_t offset) {
    NEXT(pwritev64);
    return lacks_space(file, offset, total_length(parts, count)) ? -1 : next(file, parts, count, offset);
}

int fallocate64(int file, int mode, off64_t offset, off64_t length) {
    NEXT(fallocate64);
    return !(mode & FALLOC_FL_PUNCH_HOLE) && lacks_space(file, offset, length) ? -1 : next(file, mode, offset, length);
}
