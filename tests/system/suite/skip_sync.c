// Preloaded into a node, this makes syncs do nothing for the files whose path contains UNSYNCED.

#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_unless_skipped(long call, int fd) {
    char link[32], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, UNSYNCED)) return 0;
    return syscall(call, fd);
}

int fsync(int fd) { return sync_unless_skipped(SYS_fsync, fd); }
int fdatasync(int fd) { return sync_unless_skipped(SYS_fdatasync, fd); }
