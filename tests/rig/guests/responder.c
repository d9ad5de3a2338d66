// Stands in for a hypervisor and its guest; see responders.py.
//
//   responder TAP MAC ADDRESS OBSERVER_SOCKET PAGE
//
// Its TCP keeps no state: a request and its response are one segment each, and the client retransmits if either is lost.
#include <arpa/inet.h>
#include <fcntl.h>
#include <net/if.h>
#include <netinet/ether.h>
#include <netinet/ip.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/un.h>
#include <unistd.h>

#include <linux/if_tun.h>

#define HTTP_PORT 80
#define ANNOUNCEMENTS 10 // one per probe; a new bridge port may take a second to start forwarding

struct __attribute__((packed)) frame {
    struct ether_header ether;
    union {
        struct ether_arp arp;
        struct {
            struct iphdr ip;
            struct tcphdr tcp;
            char data[1460];
        };
    };
};

static int tap;
static struct ether_addr mac;
static in_addr_t address;
static const char *page;

static void check(long result, const char *step) {
    if (result < 0) {
        perror(step);
        exit(1);
    }
}

// Returns the Internet checksum of `sum` and these bytes.
static uint16_t checksum(uint32_t sum, const void *start, size_t length) {
    const uint8_t *bytes = start;
    for (size_t at = 0; at < length; at++) {
        sum += at % 2 ? bytes[at] : bytes[at] << 8;
    }
    while (sum >> 16) {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    return htons(~sum);
}

static void send_frame(struct frame *frame, const void *target_mac, int type, size_t payload_length) {
    memcpy(frame->ether.ether_dhost, target_mac, ETH_ALEN);
    memcpy(frame->ether.ether_shost, &mac, ETH_ALEN);
    frame->ether.ether_type = htons(type);
    if (write(tap, frame, ETH_HLEN + payload_length) < 0) {
        perror("cannot send a frame");
    }
}

static void send_arp(int operation, const void *target_mac, const void *target_address) {
    struct frame out = {.arp.ea_hdr = {htons(ARPHRD_ETHER), htons(ETH_P_IP), ETH_ALEN, 4, htons(operation)}};
    memcpy(out.arp.arp_sha, &mac, ETH_ALEN);
    memcpy(out.arp.arp_spa, &address, 4);
    memcpy(out.arp.arp_tha, target_mac, ETH_ALEN);
    memcpy(out.arp.arp_tpa, target_address, 4);
    send_frame(&out, target_mac, ETH_P_ARP, sizeof out.arp);
}

static void respond_to_tcp(const struct frame *in) {
    int received = ntohs(in->ip.tot_len) - sizeof in->ip - 4 * in->tcp.doff;
    int acknowledged = received + in->tcp.syn + in->tcp.fin;
    if (in->tcp.rst || !acknowledged) {
        return;
    }
    struct frame out = {
        .ip = {.version = 4, .ihl = 5, .ttl = 64, .protocol = IPPROTO_TCP, .saddr = address, .daddr = in->ip.saddr},
        .tcp = {.source = in->tcp.dest, .dest = in->tcp.source, .doff = 5, .window = htons(sizeof out.data), .ack = 1,
                .seq = in->tcp.ack_seq, .ack_seq = htonl(ntohl(in->tcp.seq) + acknowledged)},
    };
    size_t length = sizeof out.tcp;
    if (in->tcp.dest != htons(HTTP_PORT)) {
        out.tcp.rst = 1;
    } else if (in->tcp.syn) {
        out.tcp.syn = 1;
    } else if (received) {
        length += sprintf(out.data, "HTTP/1.0 200 OK\r\n\r\n%.200s\n", page);
        out.tcp.fin = 1;
    }
    out.ip.tot_len = htons(sizeof out.ip + length);
    out.ip.check = checksum(0, &out.ip, sizeof out.ip);
    // The pseudo-header's two addresses directly precede the segment.
    out.tcp.check = checksum(IPPROTO_TCP + length, (char *)&out + ETH_HLEN + sizeof out.ip - 8, 8 + length);
    send_frame(&out, in->ether.ether_shost, ETH_P_IP, sizeof out.ip + length);
}

static void respond_to_frame(void) {
    struct frame in = {0};
    check(read(tap, &in, sizeof in), "cannot read a frame");
    int type = ntohs(in.ether.ether_type);
    if (type == ETH_P_ARP && in.arp.arp_op == htons(ARPOP_REQUEST) && !memcmp(in.arp.arp_tpa, &address, 4)) {
        send_arp(ARPOP_REPLY, in.arp.arp_sha, in.arp.arp_spa);
    } else if (type == ETH_P_IP && in.ip.daddr == address && in.ip.protocol == IPPROTO_TCP) {
        respond_to_tcp(&in);
    }
}

static void respond_to_probe(int observer) {
    char probe[64];
    check(read(observer, probe, sizeof probe), "cannot read the observer's probe");
    check(write(observer, "\n", 1), "cannot respond to the observer");
}

static void shut_down(int signal_number) { _exit(0); }

int main(int count, char **arguments) {
    signal(SIGTERM, shut_down);
    mac = *ether_aton(arguments[2]);
    address = inet_addr(arguments[3]);
    page = arguments[5];

    struct sockaddr_un path = {AF_UNIX};
    strncpy(path.sun_path, arguments[4], sizeof path.sun_path - 1);
    int observer = socket(AF_UNIX, SOCK_STREAM, 0);
    check(connect(observer, (struct sockaddr *)&path, sizeof path), "cannot connect to the observer");

    struct ifreq link = {.ifr_flags = IFF_TAP | IFF_NO_PI};
    strncpy(link.ifr_name, arguments[1], IFNAMSIZ - 1);
    tap = open("/dev/net/tun", O_RDWR);
    check(ioctl(tap, TUNSETIFF, &link), "cannot open the tap");

    for (int announced = 0;;) {
        struct pollfd inputs[] = {{tap, POLLIN}, {observer, POLLIN}};
        poll(inputs, 2, -1);
        if (inputs[0].revents) {
            respond_to_frame();
        }
        if (inputs[1].revents) {
            respond_to_probe(observer);
            // Bridges may still associate the address with the previous host.
            if (announced++ < ANNOUNCEMENTS) {
                send_arp(ARPOP_REQUEST, "\xff\xff\xff\xff\xff\xff", &address);
            }
        }
    }
}
