// Waits until this guest has an identity, and applies it: the host name, the key for logins, and the network. Then serves
// the guest's page on a second port, for clients that ask too often for httpd, which forks for each request.
//
// The snapshot is taken during that wait. A guest that resumes from it has to translate all code that it executes anew, so
// this runs no other program: a shell script would take twice the CPU time.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <net/if.h>
#include <netinet/if_ether.h>
#include <netpacket/packet.h>
#include <resolv.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#define FIRMWARE "/sys/firmware/qemu_fw_cfg/by_name/opt/"
#define PAGE "%s answers, boot %s\n"
#define FAST_PORT 7081 // as in ../../clients.py

static char text[1 << 16];

static void check(long result, const char *step) {
    if (result < 0) {
        perror(step);
        exit(1);
    }
}

// Reads a file into `text`, without its NUL bytes.
static char *read_file(const char *path) {
    int file = open(path, O_RDONLY);
    check(file, path);
    size_t end = 0, kept = 0;
    for (ssize_t bytes; (bytes = read(file, text + end, sizeof text - 1 - end)) > 0;) {
        end += bytes;
    }
    close(file);
    for (size_t at = 0; at < end; at++) {
        if (text[at]) {
            text[kept++] = text[at];
        }
    }
    text[kept] = 0;
    return text;
}

static int create(const char *path, int mode) { return open(path, O_WRONLY | O_CREAT | O_CLOEXEC | mode, 0644); }

// Replaces the address with the one that the cluster has assigned on the secrets disk, if any. A service's may follow.
static void read_assigned(char *address, char *service) {
    char *line = strstr(read_file(FIRMWARE "credentials/raw"), "\nnetwork-0 ");
    char encoded[1024];
    unsigned char decoded[1024] = {0};
    if (line && sscanf(line, "%*s %1023s", encoded) == 1 && b64_pton(encoded, decoded, sizeof decoded - 1) > 0) {
        sscanf((char *)decoded, "%*s %15[0-9.]/%*d %15[0-9.]", address, service);
    }
}

static void set_address(int control, const char *label, unsigned long request, const char *address) {
    struct ifreq link = {0};
    strcpy(link.ifr_name, label);
    *(struct sockaddr_in *)&link.ifr_addr = (struct sockaddr_in){AF_INET, 0, {inet_addr(address)}};
    check(ioctl(control, request, &link), address);
}

static void connect_network(const unsigned char *mac, const char *address, const char *service) {
    int control = socket(AF_PACKET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    struct ifreq link = {.ifr_name = "eth0", .ifr_hwaddr.sa_family = ARPHRD_ETHER};
    memcpy(link.ifr_hwaddr.sa_data, mac, ETH_ALEN);
    check(ioctl(control, SIOCSIFHWADDR, &link), "cannot set the MAC address");
    set_address(control, "eth0", SIOCSIFADDR, address);
    set_address(control, "eth0", SIOCSIFNETMASK, "255.255.255.0");
    if (*service) {
        set_address(control, "eth0:1", SIOCSIFADDR, service);
        set_address(control, "eth0:1", SIOCSIFNETMASK, "255.255.255.255");
    }
    link.ifr_flags = IFF_UP | IFF_BROADCAST | IFF_MULTICAST;
    check(ioctl(control, SIOCSIFFLAGS, &link), "cannot bring the link up");

    // Bridges may still associate this address with the guest's previous host.
    struct ether_arp arp = {{htons(ARPHRD_ETHER), htons(ETH_P_IP), ETH_ALEN, 4, htons(ARPOP_REQUEST)}};
    struct sockaddr_ll all = {AF_PACKET, htons(ETH_P_ARP), if_nametoindex("eth0"), .sll_halen = ETH_ALEN};
    memset(all.sll_addr, 0xff, ETH_ALEN);
    memcpy(arp.arp_sha, mac, ETH_ALEN);
    inet_pton(AF_INET, address, arp.arp_spa);
    inet_pton(AF_INET, address, arp.arp_tpa);
    check(sendto(control, &arp, sizeof arp, 0, (struct sockaddr *)&all, sizeof all), "cannot announce the address");
}

static void start(const char *program) {
    if (fork() == 0) {
        check(execl(program, program, NULL), program);
    }
}

static int listen_at(int port) {
    struct sockaddr_in any = {AF_INET, htons(port)};
    int listener = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    check(bind(listener, (struct sockaddr *)&any, sizeof any), "cannot bind the port");
    check(listen(listener, SOMAXCONN), "cannot listen");
    return listener;
}

static _Noreturn void serve(int listener, const char *name, const char *boot) {
    signal(SIGPIPE, SIG_IGN);
    for (;;) {
        int client = accept(listener, NULL, NULL);
        // A connection that was cut must not block all others.
        setsockopt(client, SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){10}, sizeof(struct timeval));
        if (read(client, text, sizeof text) > 0) {
            dprintf(client, PAGE, name, boot);
        }
        close(client);
    }
}

int main(void) {
    int listener = listen_at(FAST_PORT);
    dprintf(STDOUT_FILENO, "guest waits\n");
    while (*read_file(FIRMWARE "vm/raw") == '-') {
        usleep(50000);
    }
    // If the snapshot was taken during a read, its result is the start of one text and the end of another.
    char name[64], address[16], service[16] = "", boot[64];
    unsigned char mac[ETH_ALEN];
    int fields = sscanf(read_file(FIRMWARE "vm/raw"), "%63s %15s %hhx:%hhx:%hhx:%hhx:%hhx:%hhx %63s", name, address, mac,
                        mac + 1, mac + 2, mac + 3, mac + 4, mac + 5, boot);
    check(fields - 9, "cannot read the identity");
    check(sethostname(name, strlen(name)), "cannot set the host name");
    dprintf(create("/root/.ssh/authorized_keys", 0), "%s", read_file(FIRMWARE "io.systemd.credentials/blixard-login/raw"));
    dprintf(create("/www/index.html", 0), PAGE, name, boot);

    // A guest has only some of these devices. A mounted 9p share would have prevented the snapshot.
    int has_workload = access("/bin/workload", X_OK) == 0;
    if (!has_workload) {
        check(mkdir("/nix", 0755), "cannot create /nix");
        check(mkdir("/nix/store", 0755), "cannot create /nix/store");
        check(mount("store", "/nix/store", "9p", MS_RDONLY, "trans=virtio,version=9p2000.L"), "cannot mount the store");
    }
    if (mount("data", "/www/data", "virtiofs", 0, NULL) == 0) {
        dprintf(create("/www/data/boots", O_APPEND), "%s\n", boot);
    }
    if (has_workload) {
        start("/bin/workload");
    }
    read_assigned(address, service);
    connect_network(mac, address, service);
    dprintf(STDOUT_FILENO, "guest ready: " PAGE, name, boot);
    serve(listener, name, boot);
}
