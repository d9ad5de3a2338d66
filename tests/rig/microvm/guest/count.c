// Counts on from the number in the first of two files. Each number reaches the first file's disk before the second's.
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static void require(int condition, const char *what) {
    if (!condition) {
        perror(what);
        exit(1);
    }
}

static int open_file(const char *path) {
    int file = open(path, O_RDWR | O_CREAT, 0644);
    require(file >= 0, path);
    return file;
}

// A number is never shorter than the previous one, so the file is not truncated.
static void store(int file, long number) {
    char line[32];
    int length = sprintf(line, "%ld\n", number);
    require(pwrite(file, line, length, 0) == length && fsync(file) == 0, "count: cannot write");
}

int main(int count, char **arguments) {
    require(count == 3, "usage: count FILE FILE");
    int first = open_file(arguments[1]), second = open_file(arguments[2]);
    char text[32] = {0};
    require(read(first, text, sizeof text - 1) >= 0, "count: cannot read");
    long number = atol(text);
    store(open_file("/www/began"), number);
    for (int page = open_file("/www/number");; usleep(50000)) {
        number++;
        store(first, number);
        store(second, number);
        store(page, number);
    }
}
