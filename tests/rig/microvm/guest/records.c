// The guest's side of ../../ledger.py. It reports the records that its disks contain, and then writes those that the rig requests.
//
// A record is one sector that is filled with its 32-bit number. Slots alternate between the disks, and start at their first sector.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <netinet/in.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

// As in ledger.py.
enum { DISKS = 2, SLOTS = 32768, BATCH = 4 };
#define DAMAGED UINT32_MAX

enum { SECTOR = 512, WORDS = SECTOR / sizeof(uint32_t), SECTORS_PER_READ = 2048 };

struct write {
    uint32_t slot, number;
};

static _Alignas(4096) uint32_t sectors[SECTORS_PER_READ][WORDS];
static int disks[DISKS];

static void require(int condition, const char *what) {
    if (!condition) {
        perror(what);
        exit(1);
    }
}

static void transmit(int port, const void *data, size_t length) {
    for (ssize_t sent; length > 0; data += sent, length -= sent) {
        sent = write(port, data, length);
        require(sent > 0, "records: cannot write to the port");
    }
}

static void receive(int port, void *data, size_t length) {
    for (ssize_t received; length > 0; data += received, length -= received) {
        received = read(port, data, length);
        require(received > 0, "records: cannot read from the port");
    }
}

// Sends the number in each slot.
static void report(int port) {
    static uint32_t numbers[SLOTS];
    for (int disk = 0; disk < DISKS; disk++) {
        for (int first = 0; first < SLOTS / DISKS; first += SECTORS_PER_READ) {
            ssize_t length = pread(disks[disk], sectors, sizeof sectors, (off_t)first * SECTOR);
            require(length == sizeof sectors, "records: cannot read a disk");
            for (int index = 0; index < SECTORS_PER_READ; index++) {
                const uint32_t *words = sectors[index];
                uint32_t differences = 0;
                for (size_t word = 0; word < WORDS; word++) {
                    differences |= words[word] ^ words[0];
                }
                numbers[(first + index) * DISKS + disk] = differences ? DAMAGED : words[0];
            }
        }
    }
    transmit(port, numbers, sizeof numbers);
}

// Submits all writes at once, and then flushes the disks. Returns 0 or an errno.
static uint32_t store(aio_context_t context, const struct write *writes) {
    struct iocb requests[BATCH], *pointers[BATCH];
    struct io_event events[BATCH];
    for (int index = 0; index < BATCH; index++) {
        for (size_t word = 0; word < WORDS; word++) {
            sectors[index][word] = writes[index].number;
        }
        requests[index] = (struct iocb){
            .aio_lio_opcode = IOCB_CMD_PWRITE,
            .aio_fildes = disks[writes[index].slot % DISKS],
            .aio_buf = (uintptr_t)sectors[index],
            .aio_nbytes = SECTOR,
            .aio_offset = writes[index].slot / DISKS * SECTOR,
        };
        pointers[index] = &requests[index];
    }
    require(syscall(SYS_io_submit, context, BATCH, pointers) == BATCH, "records: cannot submit writes");
    require(syscall(SYS_io_getevents, context, BATCH, BATCH, events, NULL) == BATCH, "records: cannot wait for writes");
    for (int index = 0; index < BATCH; index++) {
        if (events[index].res != SECTOR) {
            return events[index].res < 0 ? -events[index].res : EIO;
        }
    }
    for (int disk = 0; disk < DISKS; disk++) {
        if (fdatasync(disks[disk]) != 0) {
            return errno;
        }
    }
    return 0;
}

// Returns the first connection to a TCP port.
static int accept_client(int number) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(number)};
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    require(bind(listener, (void *)&address, sizeof address) == 0 && listen(listener, 1) == 0, "records: cannot listen");
    int client = accept(listener, NULL, NULL);
    close(listener);
    return client;
}

// The rig is at the serial port, or connects to the TCP port in the argument.
int main(int count, char **arguments) {
    int port = count > 1 ? accept_client(atoi(arguments[1])) : open("/dev/rig", O_RDWR);
    require(port >= 0, "records: cannot open the port");
    for (int disk = 0; disk < DISKS; disk++) {
        char path[] = "/dev/vda";
        path[sizeof path - 2] += disk;
        disks[disk] = open(path, O_RDWR | O_DIRECT);
        require(disks[disk] >= 0, "records: cannot open a disk");
    }
    aio_context_t context = 0;
    require(syscall(SYS_io_setup, BATCH, &context) == 0, "records: cannot set up asynchronous IO");
    report(port);
    for (;;) {
        struct write writes[BATCH];
        receive(port, writes, sizeof writes);
        uint32_t result = store(context, writes);
        transmit(port, &result, sizeof result);
    }
}
