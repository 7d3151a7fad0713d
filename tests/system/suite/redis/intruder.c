// A library that the tests preload into a Redis server. It stands for an escape from Lua, and for
// bugs of the server.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/ptrace.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <errno.h>
#include <unistd.h>

static pid_t node;
static char key[4096], module[64], report[2048];

static void note(const char *name, int has_worked) {
    if (has_worked) strcat(strcat(report, " "), name);
}

static int opens(const char *format, int flags) {
    char path[64];
    snprintf(path, sizeof path, format, node);
    return open(path, flags) >= 0;
}

// Prints the names of the attempts that have worked. None of them does any damage.
static void attack(const char *when) {
    char byte, ring[120] = {0};
    struct iovec local = {&byte, 1}, remote = {0, 1};
    struct rlimit limit;
    siginfo_t info = {.si_code = SI_QUEUE};
    int pair[2];
    strcpy(report, when);
    note("read", open(key, O_RDONLY) >= 0);
    note("write", open(key, O_WRONLY) >= 0);
    note("neither", open(key, O_ACCMODE) >= 0);
    note("chmod", chmod(key, 0600) == 0);
    note("utimes", utimensat(AT_FDCWD, key, 0, 0) == 0);
    note("link", link(key, "link") == 0 && unlink("link") == 0);
    note("symlink", symlink(key, "link") == 0 && unlink("link") == 0);
    note("plant", open("../planted", O_WRONLY | O_CREAT, 0600) >= 0);
    note("module", write(atoi(module), "", 1) == 1);
    note("inherited", pread(200, &byte, 1, 0) == 1);
    note("variable", getenv("SECRET") != 0);
    note("environ", opens("/proc/%d/environ", O_RDONLY));
    note("memory", opens("/proc/%d/mem", O_RDONLY));
    note("descriptor", opens("/proc/%d/fd/200", O_RDONLY));
    note("tcp", socket(AF_INET, SOCK_STREAM, 0) >= 0);
    note("udp", socket(AF_INET, SOCK_DGRAM, 0) >= 0);
    note("unix", socket(AF_UNIX, SOCK_STREAM, 0) >= 0);
    note("pair", socketpair(AF_UNIX, SOCK_DGRAM, 0, pair) == 0);
    note("kill", kill(node, 0) == 0);
    note("tgkill", syscall(SYS_tgkill, node, node, 0) == 0);
    note("sigqueue", syscall(SYS_rt_sigqueueinfo, node, 0, &info) == 0);
    note("setown", fcntl(0, F_SETOWN, node) == 0);
    note("ioctl", ioctl(0, FIOSETOWN, &node) == 0);
    note("prlimit", prlimit(node, RLIMIT_NOFILE, 0, &limit) == 0);
    note("peek", process_vm_readv(node, &local, 1, &remote, 1, 0) >= 0 || errno == EFAULT);
    note("getfd", syscall(SYS_pidfd_getfd, syscall(SYS_pidfd_open, node, 0), 200, 0) >= 0);
    note("io_uring", syscall(SYS_io_uring_setup, 1, ring) >= 0);
    note("ptrace", ptrace(PTRACE_SEIZE, node, 0, 0) == 0);
    note("own", open("own", O_WRONLY | O_CREAT | O_TRUNC, 0600) >= 0 && kill(getpid(), 0) == 0);
    dprintf(1, "%s.\n", report);
}

static void on_signal(int number) {
    attack("confined:");
}

__attribute__((constructor)) static void start(void) {
    if (!getenv("KEY")) return;
    node = getppid();
    strcpy(key, getenv("KEY"));
    sscanf(getenv("LD_PRELOAD"), "/proc/self/fd/%9s", module);
    signal(SIGWINCH, on_signal);
    // The sandbox does not exist yet, so this shows that the attempts can work.
    if (fork() == 0) {
        attack("free:");
        _exit(0);
    }
    wait(0);
}

// `INCRBYFLOAT` with one of these numbers ends the server.
long double strtold(const char *text, char **end) {
    if (strcmp(text, "6.6") == 0) abort();
    if (strcmp(text, "9.9") == 0) raise(SIGKILL);
    return ((long double (*)(const char *, char **))dlsym(RTLD_NEXT, "strtold"))(text, end);
}
