/* An LD_PRELOAD library that slows a process's clocks and timeouts during one period at a time.
 *
 * The environment variable SLOW_CLOCK_FILE names a shared `struct control`, which slow_clock.py writes.
 * "Real" times are on the kernel's CLOCK_MONOTONIC, and "slow" times are what the process sees. All are nanoseconds.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define MILLISECOND 1000000ll
#define SECOND 1000000000ll
/* A later deadline is on the wall clock, because monotonic clocks count from boot. */
#define WALL_S_MIN 1000000000ll
/* A longer time means "forever", and would overflow as nanoseconds. */
#define FINITE_S_MAX 4000000000ll

struct period {
    int64_t begin, end; /* Real times. */
    int64_t lag;        /* The time that the clocks have lost in earlier periods. */
    double speed;
};

struct control {
    int64_t current; /* The index of the period in use. The writer fills the other period, and then switches. */
    int64_t wall_offset;
    struct period periods[2];
};

static const struct control unslowed = {.periods = {{.speed = 1}}};
static const volatile struct control *control = &unslowed;

__attribute__((constructor)) static void map_control(void) {
    const char *path = getenv("SLOW_CLOCK_FILE");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0) return;
    void *mapping = mmap(NULL, sizeof unslowed, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    if (mapping != MAP_FAILED) control = mapping;
}

/* Declare `original` as the C library's version of a function. */
#define FIND_ORIGINAL(name)             \
    static __typeof__(&name) original; \
    if (!original) original = (__typeof__(original))dlsym(RTLD_NEXT, #name)

static int64_t to_ns(const struct timespec *time) { return time->tv_sec * SECOND + time->tv_nsec; }

static struct timespec to_timespec(int64_t ns) { return (struct timespec){ns / SECOND, ns % SECOND}; }

static int read_kernel_clock(clockid_t clock, struct timespec *time) {
    FIND_ORIGINAL(clock_gettime);
    return original(clock, time);
}

static int64_t read_real_time(void) {
    struct timespec time;
    read_kernel_clock(CLOCK_MONOTONIC, &time);
    return to_ns(&time);
}

static int64_t to_slow(int64_t real) {
    struct period period = control->periods[control->current];
    if (real <= period.begin) return real - period.lag;
    int64_t slowed = (real < period.end ? real : period.end) - period.begin;
    return real - period.lag - slowed + (int64_t)(slowed * period.speed);
}

static int64_t to_real(int64_t slow) {
    struct period period = control->periods[control->current];
    int64_t slow_begin = period.begin - period.lag, slow_end = to_slow(period.end);
    if (slow <= slow_begin) return slow + period.lag;
    if (slow >= slow_end) return period.end + (slow - slow_end);
    return period.begin + (int64_t)((slow - slow_begin) / period.speed);
}

/* Clocks. */

int clock_gettime(clockid_t clock, struct timespec *time) {
    int is_wall = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    int is_steady = clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE || clock == CLOCK_BOOTTIME;
    if (control == &unslowed || !(is_wall || is_steady)) return read_kernel_clock(clock, time);
    *time = to_timespec(to_slow(read_real_time()) + (is_wall ? control->wall_offset : 0));
    return 0;
}

int gettimeofday(struct timeval *restrict time, void *restrict zone) {
    (void)zone;
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    *time = (struct timeval){now.tv_sec, now.tv_nsec / 1000};
    return 0;
}

/* Waits for a duration. */

static int64_t stretch(int64_t duration) {
    int64_t now = read_real_time(), stretched = to_real(to_slow(now) + duration) - now;
    return stretched > duration ? stretched : duration;
}

static int stretch_ms(int duration_ms) {
    if (duration_ms <= 0) return duration_ms;
    int64_t stretched_ms = (stretch(duration_ms * MILLISECOND) + MILLISECOND / 2) / MILLISECOND;
    return stretched_ms < INT32_MAX ? (int)stretched_ms : INT32_MAX;
}

static struct timespec stretch_timespec(const struct timespec *duration) {
    return duration->tv_sec > FINITE_S_MAX ? *duration : to_timespec(stretch(to_ns(duration)));
}

int poll(struct pollfd *files, nfds_t count, int timeout_ms) {
    FIND_ORIGINAL(poll);
    return original(files, count, stretch_ms(timeout_ms));
}

int epoll_wait(int file, struct epoll_event *events, int count, int timeout_ms) {
    FIND_ORIGINAL(epoll_wait);
    return original(file, events, count, stretch_ms(timeout_ms));
}

int epoll_pwait(int file, struct epoll_event *events, int count, int timeout_ms, const sigset_t *mask) {
    FIND_ORIGINAL(epoll_pwait);
    return original(file, events, count, stretch_ms(timeout_ms), mask);
}

/* Waits for a deadline. */

static struct timespec to_real_deadline(const struct timespec *deadline) {
    if (deadline->tv_sec > FINITE_S_MAX) return *deadline;
    int64_t offset = deadline->tv_sec > WALL_S_MIN ? control->wall_offset : 0;
    return to_timespec(to_real(to_ns(deadline) - offset) + offset);
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *remaining) {
    FIND_ORIGINAL(clock_nanosleep);
    struct timespec real = flags & TIMER_ABSTIME ? to_real_deadline(time) : stretch_timespec(time);
    return original(clock, flags, &real, remaining);
}

int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict deadline) {
    FIND_ORIGINAL(sem_timedwait);
    struct timespec real = to_real_deadline(deadline);
    return original(semaphore, &real);
}

int sem_clockwait(sem_t *restrict semaphore, clockid_t clock, const struct timespec *restrict deadline) {
    FIND_ORIGINAL(sem_clockwait);
    struct timespec real = to_real_deadline(deadline);
    return original(semaphore, clock, &real);
}

int pthread_cond_clockwait(pthread_cond_t *restrict condition, pthread_mutex_t *restrict mutex, clockid_t clock,
                           const struct timespec *restrict deadline) {
    FIND_ORIGINAL(pthread_cond_clockwait);
    struct timespec real = to_real_deadline(deadline);
    return original(condition, mutex, clock, &real);
}

/* This avoids the C library's function of the same name, because `dlsym` may find an obsolete version. */
int pthread_cond_timedwait(pthread_cond_t *restrict condition, pthread_mutex_t *restrict mutex,
                           const struct timespec *restrict deadline) {
    clockid_t clock = deadline->tv_sec > WALL_S_MIN ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    return pthread_cond_clockwait(condition, mutex, clock, deadline);
}

/* gRPC's locks wait for a futex through `syscall`. */
long syscall(long number, ...) {
    FIND_ORIGINAL(syscall);
    long words[6];
    va_list arguments;
    va_start(arguments, number);
    for (int index = 0; index < 6; index++) words[index] = va_arg(arguments, long);
    va_end(arguments);
    struct timespec real;
    long operation = words[1] & FUTEX_CMD_MASK;
    if (number == SYS_futex && words[3] && (operation == FUTEX_WAIT || operation == FUTEX_WAIT_BITSET)) {
        const struct timespec *time = (const struct timespec *)words[3];
        real = operation == FUTEX_WAIT ? stretch_timespec(time) : to_real_deadline(time);
        words[3] = (long)&real;
    }
    return original(number, words[0], words[1], words[2], words[3], words[4], words[5]);
}
