// Loaded with LD_PRELOAD. Makes reads of a file fail with EIO while it has the sticky bit. With the setuid bit,
// only the reads of its middle byte fail, as on a bad sector.

#define _GNU_SOURCE
#include <errno.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fails(int fd, off64_t offset, size_t count) {
    struct stat status;
    if (fstat(fd, &status) != 0 || !S_ISREG(status.st_mode)) return 0;
    off64_t middle = status.st_size / 2;
    int is_on_bad_sector = (status.st_mode & S_ISUID) && offset <= middle && middle < offset + (off64_t)count;
    if (!is_on_bad_sector && !(status.st_mode & S_ISVTX)) return 0;
    errno = EIO;
    return 1;
}

ssize_t read(int fd, void *buffer, size_t count) {
    return fails(fd, 0, 0) ? -1 : syscall(SYS_read, fd, buffer, count);
}

ssize_t pread64(int fd, void *buffer, size_t count, off64_t offset) {
    return fails(fd, offset, count) ? -1 : syscall(SYS_pread64, fd, buffer, count, offset);
}
