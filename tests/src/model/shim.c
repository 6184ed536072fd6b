/* Clock and disk faults. A node loads this library with LD_PRELOAD.
 *
 * WARRENMQ_FAULT_FILE names a file with a `struct faults`, which `shim.rs` changes while the node runs.
 * WARRENMQ_FAULT_DISK names the directory whose files count towards `disk_bytes`.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define BLOCK_BYTES 4096
/* A `start` that no read overlaps. */
#define BAD_INODE (-BLOCK_BYTES)
/* How many directories a walk of the disk keeps open. */
#define OPEN_DIRECTORIES 4

/* Zero disables each fault. */
struct faults {
    int64_t clock_offset_seconds, sync_delay_ms, disk_bytes, crash_after_segment_deletion, hang_bad_reads, bad_block_count;
    struct { int64_t device, inode, start; } bad_blocks[64];
    /* The errno for the files whose `start` is BAD_INODE, and whether it also affects stat, rename and unlink. */
    int64_t inode_error, lookups_fail;
    /* Every read of a queue segment fails with EIO. */
    int64_t segment_reads_fail;
};

static struct faults none;
static volatile struct faults *faults = &none;
static const char *disk;
static int skips_syncs;

__attribute__((constructor)) static void map_faults(void) {
    const char *path = getenv("WARRENMQ_FAULT_FILE");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    void *mapping = mmap(NULL, sizeof none, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapping == MAP_FAILED) abort();
    faults = mapping;
    disk = getenv("WARRENMQ_FAULT_DISK");
    skips_syncs = getenv("WARRENMQ_FAULT_FAST_DISK") != NULL;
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
        return skips_syncs ? 0 : next(file);                                  \
    }
SLOW(fsync)
SLOW(fdatasync)

static __thread int64_t remaining_bytes;

static int subtract_file(const char *path, const struct stat64 *status, int type, struct FTW *position) {
    (void)path, (void)position;
    if (type == FTW_F) remaining_bytes -= status->st_size;
    return remaining_bytes <= 0;
}

/* The size of the disk minus the sizes of its files. */
static int64_t free_bytes(void) {
    int64_t size = faults->disk_bytes;
    if (!size || !disk) return INT64_MAX;
    remaining_bytes = size;
    nftw64(disk, subtract_file, OPEN_DIRECTORIES, FTW_PHYS);
    return remaining_bytes > 0 ? remaining_bytes : 0;
}

#define LIMIT_FREE_SPACE(name, target)                                              \
    int name(target where, struct statvfs64 *status) {                              \
        NEXT(name);                                                                 \
        int result = next(where, status);                                           \
        if (result != 0) return result;                                             \
        uint64_t blocks = free_bytes() / status->f_frsize;                          \
        if (blocks < status->f_bavail) status->f_bavail = status->f_bfree = blocks; \
        return 0;                                                                   \
    }
LIMIT_FREE_SPACE(statvfs64, const char *)
LIMIT_FREE_SPACE(fstatvfs64, int)

/* Whether a write of `length` bytes needs more space than is free. A negative `offset` is the file position. */
static int lacks_space(int file, off64_t offset, size_t length) {
    struct stat64 status;
    if (!faults->disk_bytes || file <= STDERR_FILENO || fstat64(file, &status) || !S_ISREG(status.st_mode)) return 0;
    if (offset < 0) offset = fcntl(file, F_GETFL) & O_APPEND ? status.st_size : lseek64(file, 0, SEEK_CUR);
    off64_t growth = offset + (off64_t)length - status.st_size;
    if (growth <= 0 || growth <= free_bytes()) return 0;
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

static int is_queue_segment(int file) {
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/segments/");
}

/* Like the kernel, it returns the bytes before a bad block, and fails a read that starts in one. */
ssize_t pread64(int file, void *bytes, size_t length, off64_t offset) {
    NEXT(pread64);
    struct stat64 status;
    if (faults->segment_reads_fail && is_queue_segment(file)) return errno = EIO, -1;
    if (!faults->bad_block_count || fstat64(file, &status)) return next(file, bytes, length, offset);
    for (int64_t i = 0; i < faults->bad_block_count; i++) {
        int64_t device = faults->bad_blocks[i].device, inode = faults->bad_blocks[i].inode, start = faults->bad_blocks[i].start;
        if (device != (int64_t)status.st_dev || inode != (int64_t)status.st_ino) continue;
        if (offset >= start + BLOCK_BYTES || offset + (off64_t)length <= start) continue;
        while (offset >= start && faults->hang_bad_reads) usleep(10000);
        if (offset >= start) return errno = EIO, -1;
        length = start - offset;
    }
    return next(file, bytes, length, offset);
}

/* Sets errno if it returns true. */
static int has_bad_inode(int directory, const char *path) {
    struct stat64 status;
    if (!faults->inode_error || fstatat64(directory, path, &status, 0)) return 0;
    for (int64_t i = 0; i < faults->bad_block_count; i++) {
        int64_t device = faults->bad_blocks[i].device, inode = faults->bad_blocks[i].inode, start = faults->bad_blocks[i].start;
        if (start == BAD_INODE && device == (int64_t)status.st_dev && inode == (int64_t)status.st_ino) return errno = faults->inode_error;
    }
    return 0;
}

static int lookup_fails(int directory, const char *path) {
    return faults->lookups_fail && has_bad_inode(directory, path);
}

int open64(const char *path, int flags, ...) {
    NEXT(open64);
    va_list arguments;
    va_start(arguments, flags);
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(arguments, mode_t) : 0;
    va_end(arguments);
    return (flags & O_EXCL ? lookup_fails : has_bad_inode)(AT_FDCWD, path) ? -1 : next(path, flags, mode);
}

int statx(int directory, const char *path, int flags, unsigned mask, struct statx *status) {
    NEXT(statx);
    return lookup_fails(directory, path) ? -1 : next(directory, path, flags, mask, status);
}

int rename(const char *from, const char *to) {
    NEXT(rename);
    return lookup_fails(AT_FDCWD, from) || lookup_fails(AT_FDCWD, to) ? -1 : next(from, to);
}

int unlink(const char *path) {
    NEXT(unlink);
    if (lookup_fails(AT_FDCWD, path)) return -1;
    int result = next(path);
    if (faults->crash_after_segment_deletion && strstr(path, ".segment")) {
        faults->crash_after_segment_deletion = 0;
        raise(SIGKILL);
    }
    return result;
}
