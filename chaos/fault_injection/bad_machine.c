/* An LD_PRELOAD library that simulates disk and clock faults for the processes of one machine.
 *
 * The environment variable BAD_MACHINE names a shared file that holds a `struct troubles`. bad_machine.py writes it.
 *
 * The library intercepts libc calls to change the wall clock, the result of a sync, and whether a file
 * may grow. As on a real machine, monotonic clocks are unaffected, and a full disk still accepts writes to space that
 * is already allocated.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000ll
/* A larger value is a wall-clock time, because monotonic clocks count from boot. */
#define YEARS_S 1000000000ll

struct troubles {
    int64_t clock_ahead_ns;
    int32_t sync_error;
    int32_t is_full;
};

static const struct troubles none;
static const volatile struct troubles *troubles = &none;

__attribute__((constructor)) static void find_troubles(void) {
    const char *path = getenv("BAD_MACHINE");
    int file = path ? (int)syscall(SYS_openat, AT_FDCWD, path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0) return;
    void *found = mmap(NULL, sizeof none, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    if (found != MAP_FAILED) troubles = found;
}

#define REAL(name) ((__typeof__(&name))real(#name))
static void *real(const char *name) { return dlsym(RTLD_NEXT, name); }

/* Wall clock. */

static struct timespec shift_time(struct timespec time, int64_t by_ns) {
    int64_t ns = time.tv_nsec + by_ns % SECOND;
    time.tv_sec += by_ns / SECOND + (ns < 0 ? -1 : ns / SECOND);
    time.tv_nsec = ns < 0 ? ns + SECOND : ns % SECOND;
    return time;
}

/* Convert a deadline computed from the skewed clock to the real clock, which the kernel waits on. */
static struct timespec to_real_deadline(const struct timespec *until) {
    return until->tv_sec > YEARS_S ? shift_time(*until, -troubles->clock_ahead_ns) : *until;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*next)(clockid_t, struct timespec *);
    if (!next) next = REAL(clock_gettime);
    int failed = next(clock, time);
    int64_t ahead_ns = troubles->clock_ahead_ns;
    if (!failed && ahead_ns && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        *time = shift_time(*time, ahead_ns);
    return failed;
}

int gettimeofday(struct timeval *restrict time, void *restrict zone) {
    (void)zone;
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    *time = (struct timeval){now.tv_sec, now.tv_nsec / 1000};
    return 0;
}

time_t time(time_t *into) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (into) *into = now.tv_sec;
    return now.tv_sec;
}

/* Request the versioned symbol, because `dlsym` would find an obsolete glibc function with this name. */
int pthread_cond_timedwait(pthread_cond_t *restrict condition, pthread_mutex_t *restrict mutex,
                           const struct timespec *restrict until) {
    static __typeof__(&pthread_cond_timedwait) next;
    if (!next) next = (__typeof__(next))dlvsym(RTLD_NEXT, "pthread_cond_timedwait", "GLIBC_2.3.2");
    if (!next) next = REAL(pthread_cond_timedwait);
    struct timespec time = to_real_deadline(until);
    return next(condition, mutex, &time);
}

int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict until) {
    static __typeof__(&sem_timedwait) next;
    if (!next) next = REAL(sem_timedwait);
    struct timespec time = to_real_deadline(until);
    return next(semaphore, &time);
}

/* gRPC's locks make their futex calls through `syscall`. */
long syscall(long number, ...) {
    static long (*next)(long, ...);
    if (!next) next = (long (*)(long, ...))real("syscall");
    long a[6];
    va_list rest;
    va_start(rest, number);
    for (int i = 0; i < 6; i++) a[i] = va_arg(rest, long);
    va_end(rest);
    struct timespec time;
    if (number == SYS_futex && a[3] && (a[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && (a[1] & FUTEX_CLOCK_REALTIME)) {
        time = to_real_deadline((const struct timespec *)a[3]);
        a[3] = (long)&time;
    }
    return next(number, a[0], a[1], a[2], a[3], a[4], a[5]);
}

/* Failing syncs. */

static int sync_with_faults(int (*sync)(int), int file) {
    if (troubles->sync_error) {
        errno = troubles->sync_error;
        return -1;
    }
    return sync(file);
}

int fsync(int file) { return sync_with_faults(REAL(fsync), file); }
int fdatasync(int file) { return sync_with_faults(REAL(fdatasync), file); }

/* Full disk. */

/* Return whether a write must fail because it would extend a file on a full disk. */
static int lacks_room(int file, int64_t end) {
    struct stat status;
    if (!troubles->is_full || fstat(file, &status) || !S_ISREG(status.st_mode) || end <= status.st_size) return 0;
    errno = ENOSPC;
    return 1;
}

static int64_t write_offset(int file) {
    struct stat status;
    if (fcntl(file, F_GETFL) & O_APPEND) return fstat(file, &status) ? 0 : status.st_size;
    return lseek(file, 0, SEEK_CUR);
}

static int64_t total_length(const struct iovec *parts, int count) {
    int64_t length = 0;
    for (int i = 0; i < count; i++) length += (int64_t)parts[i].iov_len;
    return length;
}

ssize_t write(int file, const void *data, size_t size) {
    static __typeof__(&write) next;
    if (!next) next = REAL(write);
    return troubles->is_full && lacks_room(file, write_offset(file) + (int64_t)size) ? -1 : next(file, data, size);
}

ssize_t writev(int file, const struct iovec *parts, int count) {
    static __typeof__(&writev) next;
    if (!next) next = REAL(writev);
    return troubles->is_full && lacks_room(file, write_offset(file) + total_length(parts, count)) ? -1
                                                                                           : next(file, parts, count);
}

#define PWRITE(name)                                                                                 \
    ssize_t name(int file, const void *data, size_t size, off_t at) {                                \
        return lacks_room(file, at + (int64_t)size) ? -1 : syscall(SYS_pwrite64, file, data, size, at); \
    }
PWRITE(pwrite)
PWRITE(pwrite64)

#define PWRITEV(name)                                                                                      \
    ssize_t name(int file, const struct iovec *parts, int count, off_t at) {                               \
        return lacks_room(file, at + total_length(parts, count)) ? -1 : syscall(SYS_pwritev, file, parts, count, at, 0l); \
    }
PWRITEV(pwritev)
PWRITEV(pwritev64)

#define PWRITEV2(name)                                                                    \
    ssize_t name(int file, const struct iovec *parts, int count, off_t at, int flags) {   \
        if (lacks_room(file, at + total_length(parts, count))) return -1;                    \
        return syscall(SYS_pwritev2, file, parts, count, at, 0l, flags);                  \
    }
PWRITEV2(pwritev2)
PWRITEV2(pwritev64v2)

#define TRUNCATE(name) \
    int name(int file, off_t length) { return lacks_room(file, length) ? -1 : (int)syscall(SYS_ftruncate, file, length); }
TRUNCATE(ftruncate)
TRUNCATE(ftruncate64)

/* These functions return the error number instead of setting errno. */
#define ALLOCATE(name)                                                \
    int name(int file, off_t at, off_t length) {                      \
        static int (*next)(int, off_t, off_t);                        \
        if (!next) next = (int (*)(int, off_t, off_t))real(#name);    \
        return lacks_room(file, at + length) ? ENOSPC : next(file, at, length); \
    }
ALLOCATE(posix_fallocate)
ALLOCATE(posix_fallocate64)

#define ROOM(name, place, kind)                           \
    int name(place, struct kind *found) {                 \
        static int (*next)(place, struct kind *);         \
        if (!next) next = (int (*)(place, struct kind *))real(#name); \
        int failed = next(where, found);                  \
        if (!failed && troubles->is_full) found->f_bfree = found->f_bavail = 0; \
        return failed;                                    \
    }
ROOM(statvfs, const char *where, statvfs)
ROOM(statvfs64, const char *where, statvfs64)
ROOM(fstatvfs, int where, statvfs)
ROOM(fstatvfs64, int where, statvfs64)
