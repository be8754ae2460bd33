// A preloaded library that fails each pread which includes the byte at BAD_OFFSET of the file with the inode BAD_INODE.
// The inode stays bad under every name, as a sector of a disk does.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static long long number_in(const char *variable) {
    const char *text = getenv(variable);
    if (text == nullptr)
        abort();
    return atoll(text);
}

static bool is_bad(int file, size_t length, off_t offset) {
    struct stat status;
    if (fstat(file, &status) != 0 || status.st_ino != (ino_t)number_in("BAD_INODE"))
        return false;
    off_t bad_offset = number_in("BAD_OFFSET");
    return offset <= bad_offset && bad_offset < offset + (off_t)length;
}

ssize_t pread(int file, void *buffer, size_t length, off_t offset) {
    if (is_bad(file, length, offset)) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_pread64, file, buffer, length, offset);
}

ssize_t pread64(int file, void *buffer, size_t length, off64_t offset) {
    return pread(file, buffer, length, offset);
}
