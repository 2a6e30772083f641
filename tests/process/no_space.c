/* Preloaded into a node: writes to RocksDB's table files fail with ENOSPC while the file $FULL_WHILE exists. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t write(int descriptor, const void *data, size_t size) {
    char link[64], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    if (!access(getenv("FULL_WHILE"), F_OK) && readlink(link, path, sizeof path - 1) > 0 && strstr(path, ".sst")) {
        errno = ENOSPC;
        return -1;
    }
    return syscall(SYS_write, descriptor, data, size);
}
