// With LD_PRELOAD, this sets the wall clock back by one second for each byte of the file CLOCK_FILE.

#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    struct stat file;
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && stat(CLOCK_FILE, &file) == 0) {
        time->tv_sec -= file.st_size;
    }
    return result;
}
