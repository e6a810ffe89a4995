/* Makes a process sick below Python, where synod cannot mistake it for a test's mock. Load it with LD_PRELOAD.
 *
 * Each sickness lasts while a symbolic link of its name is in the folder $SICKNESS, and the link's target is its number:
 * `clock` adds that many seconds, `disk` blocks every sync, and `dns` fails each lookup after that many seconds.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <netdb.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int has(const char *sickness, long *number) {
    char path[PATH_MAX], target[32] = "";
    int saved = errno;
    snprintf(path, sizeof path, "%s/%s", getenv("SICKNESS"), sickness);
    int found = readlink(path, target, sizeof target - 1) > 0;
    *number = atol(target);
    errno = saved;
    return found;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    long seconds;
    int result = syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_REALTIME && has("clock", &seconds)) now->tv_sec += seconds;
    return result;
}

/* Some builds of Python wait for a lock until a time of day. The kernel's clock is right, so without this they would spin. */
int sem_timedwait(sem_t *semaphore, const struct timespec *until) {
    __typeof__(sem_timedwait) *real = dlsym(RTLD_NEXT, "sem_timedwait");
    struct timespec real_until = *until;
    long seconds;
    if (has("clock", &seconds)) real_until.tv_sec -= seconds;
    return real(semaphore, &real_until);
}

int fsync(int descriptor) {
    long unused;
    while (has("disk", &unused)) usleep(50000);
    return syscall(SYS_fsync, descriptor);
}

int fdatasync(int descriptor) { return fsync(descriptor); }

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    long seconds;
    if (!name || !strstr(name, ".localhost")) return real(name, service, hints, found);
    if (!has("dns", &seconds)) return real("127.0.0.1", service, hints, found);
    sleep(seconds);
    return EAI_AGAIN;
}
