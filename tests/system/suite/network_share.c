// Makes a local file system behave like a network share: a directory can't be synced, and its lock
// doesn't exclude anybody.
#include <errno.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_directory(int descriptor) {
    struct stat file;
    return fstat(descriptor, &file) == 0 && S_ISDIR(file.st_mode);
}

int fsync(int descriptor) {
    if (is_directory(descriptor)) {
        errno = EINVAL;
        return -1;
    }
    return syscall(SYS_fsync, descriptor);
}

int flock(int descriptor, int operation) {
    return is_directory(descriptor) ? 0 : syscall(SYS_flock, descriptor, operation);
}
