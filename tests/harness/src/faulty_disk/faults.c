/* Injects disk faults by replacing system calls (LD_PRELOAD). Files in the folder DISK_FAULTS configure the faults,
 * and may change while the process runs:
 *
 * slow        milliseconds by which each sync is delayed.
 * end         milliseconds by which the end of the process is delayed, if it runs destructors of libraries: RocksDB
 *             waits for its compactions there.
 * reads       milliseconds by which each read of an SST file is delayed, as without a page cache.
 * held        while it exists, reads of SST files do not return.
 * unreadable  a part of a path, a line feed, a mark: of such files, the first sector with the mark that is read
 *             becomes unreadable.
 * sector      written here: inode and offset of that sector, which stays unreadable in later processes, too.
 * unsynced    a part of a path: the next sync of such a file fails once, if the file was written to. As on Linux,
 *             the pages then count as clean, and reads return them as long as they are in the page cache.
 * lost        written here: the path of that file and a line feed, then for each write what the disk has in its
 *             place: offset, a space, length, a line feed, the bytes. Reads return this once the pages have left
 *             the cache.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define SECTOR 512
#define PAGE 4096

static ssize_t (*system_read)(int, void *, size_t);
static ssize_t (*system_write)(int, const void *, size_t);
static ssize_t (*system_pread)(int, void *, size_t, off_t);
static ssize_t (*system_pwrite)(int, const void *, size_t, off_t);
static int (*system_fsync)(int);
static int (*system_fdatasync)(int);

__attribute__((constructor)) static void find_system_calls(void) {
    system_read = (ssize_t(*)(int, void *, size_t))dlsym(RTLD_NEXT, "read");
    system_write = (ssize_t(*)(int, const void *, size_t))dlsym(RTLD_NEXT, "write");
    system_pread = (ssize_t(*)(int, void *, size_t, off_t))dlsym(RTLD_NEXT, "pread");
    system_pwrite = (ssize_t(*)(int, const void *, size_t, off_t))dlsym(RTLD_NEXT, "pwrite");
    system_fsync = (int (*)(int))dlsym(RTLD_NEXT, "fsync");
    system_fdatasync = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
}

static int fault_path(const char *name, char *path, size_t size) {
    const char *folder = getenv("DISK_FAULTS");
    return folder && snprintf(path, size, "%s/%s", folder, name) < (int)size;
}

static int open_fault(const char *name, int flags) {
    char path[4096];
    return fault_path(name, path, sizeof path) ? open(path, flags | O_CLOEXEC, 0644) : -1;
}

static void remove_fault(const char *name) {
    char path[4096];
    if (fault_path(name, path, sizeof path))
        unlink(path);
}

/* Reads a fault's file as a string; returns its length, or -1 if there is no such file. */
static ssize_t read_fault(const char *name, char *text, size_t size) {
    int saved = errno, file = open_fault(name, O_RDONLY);
    ssize_t length = -1;
    if (file >= 0) {
        length = system_read(file, text, size - 1);
        close(file);
    }
    text[length > 0 ? length : 0] = 0;
    errno = saved;
    return length;
}

/* Stores the path of an open file; returns 0 if it has none. */
static int path_of(int file, char *path, size_t size) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, size - 1);
    path[length > 0 ? length : 0] = 0;
    return length > 0;
}

/* Whether the next sync of this file will fail. */
static int will_fail(int file) {
    char part[512], path[4096];
    return read_fault("unsynced", part, sizeof part) > 0 && path_of(file, path, sizeof path) && strstr(path, part);
}

/* Saves the bytes on the disk that the next write will replace. */
static void save_old_content(int file, size_t size, off_t at) {
    int saved = errno;
    char path[4096], *old;
    struct stat found;
    if (will_fail(file) && (old = calloc(1, size))) {
        int note = open_fault("lost", O_WRONLY | O_CREAT | O_APPEND);
        if (note >= 0 && fstat(note, &found) == 0) {
            if (found.st_size == 0 && path_of(file, path, sizeof path))
                dprintf(note, "%s\n", path);
            /* A failed read leaves zeros: the file ended before this offset. */
            system_pread(file, old, size, at);
            dprintf(note, "%ld %zu\n", (long)at, size);
            system_write(note, old, size);
            close(note);
        }
        free(old);
    }
    errno = saved;
}

static int fails_as_configured(int file) {
    char path[4096], lost[4096];
    if (!will_fail(file) || read_fault("lost", lost, sizeof lost) <= 0 || !path_of(file, path, sizeof path) ||
        strncmp(lost, path, strlen(path)) != 0)
        return 0;
    remove_fault("unsynced");
    errno = EIO;
    return 1;
}

static int is_cached(int file, off_t at) {
    unsigned char cached = 1;
    void *page = mmap(NULL, PAGE, PROT_READ, MAP_SHARED, file, at / PAGE * PAGE);
    if (page != MAP_FAILED) {
        mincore(page, PAGE, &cached);
        munmap(page, PAGE);
    }
    return cached & 1;
}

/* Restores the bytes on the disk if this file's sync has failed and its pages have left the cache. */
static void restore_if_dropped(int file) {
    char path[4096], lost[4096], unsynced[8];
    int saved = errno, note = open_fault("lost", O_RDONLY);
    FILE *from = note >= 0 ? fdopen(note, "r") : NULL;
    long at;
    size_t size;
    if (from && read_fault("unsynced", unsynced, sizeof unsynced) < 0 && path_of(file, path, sizeof path) &&
        fgets(lost, sizeof lost, from) && strcspn(lost, "\n") == strlen(path) &&
        strncmp(lost, path, strlen(path)) == 0 && fscanf(from, "%ld %zu", &at, &size) == 2 &&
        !is_cached(file, at)) {
        int to = open(path, O_WRONLY | O_CLOEXEC);
        do {
            char *old = malloc(size);
            fgetc(from);
            if (old && fread(old, 1, size, from) == size)
                system_pwrite(to, old, size, at);
            free(old);
        } while (fscanf(from, "%ld %zu", &at, &size) == 2);
        close(to);
        remove_fault("lost");
    }
    if (from)
        fclose(from);
    errno = saved;
}

ssize_t read(int file, void *to, size_t size) {
    restore_if_dropped(file);
    return system_read(file, to, size);
}

ssize_t write(int file, const void *from, size_t size) {
    off_t at = lseek(file, 0, SEEK_CUR);
    if (at >= 0)
        save_old_content(file, size, at);
    return system_write(file, from, size);
}

ssize_t pwrite(int file, const void *from, size_t size, off_t at) {
    save_old_content(file, size, at);
    return system_pwrite(file, from, size, at);
}

ssize_t pwrite64(int file, const void *from, size_t size, off64_t at) {
    return pwrite(file, from, size, at);
}

static void wait_as_configured(const char *name) {
    char text[32];
    if (read_fault(name, text, sizeof text) <= 0)
        return;
    long milliseconds = atol(text);
    struct timespec rest = {milliseconds / 1000, milliseconds % 1000 * 1000000};
    while (nanosleep(&rest, &rest) != 0 && errno == EINTR)
        ;
}

__attribute__((destructor)) static void end(void) {
    wait_as_configured("end");
}

int fsync(int file) {
    wait_as_configured("slow");
    return fails_as_configured(file) ? -1 : system_fsync(file);
}

int fdatasync(int file) {
    wait_as_configured("slow");
    return fails_as_configured(file) ? -1 : system_fdatasync(file);
}

/* Whether the `got` bytes read at `at` include the unreadable sector. The first read with the mark selects it. */
static int is_unreadable(int file, const char *bytes, ssize_t got, off_t at) {
    char text[512], path[4096];
    struct stat found;
    unsigned long inode;
    long offset;
    ssize_t length = read_fault("unreadable", text, sizeof text);
    char *mark = length > 0 ? strchr(text, '\n') : NULL;
    if (!mark || fstat(file, &found) != 0)
        return 0;
    *mark++ = 0;
    char sector[64];
    if (read_fault("sector", sector, sizeof sector) > 0)
        return sscanf(sector, "%lu %ld", &inode, &offset) == 2 && inode == found.st_ino &&
               at < offset + SECTOR && offset < at + got;
    const char *hit = memmem(bytes, got, mark, text + length - mark);
    if (!hit || !path_of(file, path, sizeof path) || !strstr(path, text))
        return 0;
    int note = open_fault("sector", O_WRONLY | O_CREAT | O_EXCL);
    if (note < 0)
        return 0;
    offset = (at + (hit - bytes)) / SECTOR * SECTOR;
    dprintf(note, "%lu %ld\n", (unsigned long)found.st_ino, offset);
    close(note);
    return 1;
}

static void wait_while_held(int file) {
    char text[8], path[4096];
    while (read_fault("held", text, sizeof text) >= 0 && path_of(file, path, sizeof path) && strstr(path, ".sst"))
        usleep(20000);
}

static void delay_table_read(int file) {
    char text[32], path[4096];
    if (read_fault("reads", text, sizeof text) > 0 && path_of(file, path, sizeof path) && strstr(path, ".sst"))
        usleep(atol(text) * 1000);
}

ssize_t pread(int file, void *to, size_t size, off_t at) {
    wait_while_held(file);
    delay_table_read(file);
    ssize_t got = system_pread(file, to, size, at);
    if (got > 0 && is_unreadable(file, to, got, at)) {
        errno = EIO;
        return -1;
    }
    return got;
}

ssize_t pread64(int file, void *to, size_t size, off64_t at) {
    return pread(file, to, size, at);
}
