"""Builds Ethernet frames, and finds out which of them a guest can get onto its bridge, or to another guest."""

import ipaddress
import secrets
import socket
import struct

from stand_ins import StandIn

IPV4, ARP, VLAN, IPV6 = 0x0800, 0x0806, 0x8100, 0x86DD
TCP, UDP, ROUTING, FRAGMENT, ICMPV6, OPTIONS = 6, 17, 43, 44, 58, 60
ALL_PROTOCOLS = 3
ROUTER_ADVERTISEMENT, NEIGHBOUR_SOLICITATION, NEIGHBOUR_ADVERTISEMENT = 134, 135, 136


def _bytes(address: str) -> bytes:
    return bytes.fromhex(address.replace(":", "")) if len(address) == 17 else ipaddress.ip_address(address).packed


def _ethernet(mac: str, kind: int) -> bytes:
    return b"\xff" * 6 + _bytes(mac) + struct.pack("!H", kind)


def arp(mac: str, ip: str, claimed_mac: str | None = None) -> bytes:
    sender = _bytes(claimed_mac or mac) + _bytes(ip)
    return _ethernet(mac, ARP) + bytes.fromhex("0001080006040001") + sender + bytes(6) + _bytes("192.0.2.9")


def ipv4(mac: str, addresses: tuple[str, str], protocol: int, payload: bytes, fragment: int = 0) -> bytes:
    header = struct.pack("!BBHIBBH", 0x45, 0, 20 + len(payload), fragment, 64, protocol, 0)
    return _ethernet(mac, IPV4) + header + b"".join(map(_bytes, addresses)) + payload


def ipv6(mac: str, addresses: tuple[str, str], protocol: int, payload: bytes) -> bytes:
    header = struct.pack("!IHBB", 6 << 28, len(payload), protocol, 255)
    return _ethernet(mac, IPV6) + header + b"".join(map(_bytes, addresses)) + payload


def extension(following: int, fragment: int = 0) -> bytes:
    """Returns an IPv6 extension header."""
    return struct.pack("!BBHI", following, 0, fragment, 0)


def datagram(source_port: int, port: int) -> bytes:
    return struct.pack("!HHHH8x", source_port, port, 16, 0)


def udp(mac: str, ip: str, ports: tuple[int, int] = (9, 9)) -> bytes:
    return ipv4(mac, (ip, "255.255.255.255"), UDP, datagram(*ports))


def ndp(mac: str, kind: int, source: str = "fe80::9", target: str = "fe80::8") -> bytes:
    return ipv6(mac, (source, "ff02::1"), ICMPV6, bytes([kind]) + bytes(7) + _bytes(target))


def tagged(frame: bytes) -> bytes:
    """Adds a priority tag, which Linux ignores on receipt."""
    return frame[:12] + struct.pack("!HH", VLAN, 0) + frame[12:]


def passed(guest: StandIn, frames: dict[str, bytes]) -> set[str]:
    """Returns the names of the frames that pass the filter of the guest's tap."""
    # Each frame has a destination of its own. The last is harmless, and shows that the others have been handled.
    marks = {name: f"02:{secrets.token_bytes(5).hex(':')}" for name in [*frames, "last"]}
    guest.host.succeed("""nft -f - <<'END'
        add table bridge witness
        flush table bridge witness
        table bridge witness {
            set seen { type ether_addr; flags dynamic; size 65535; }
            chain frames { type filter hook prerouting priority -300; add @seen { ether daddr }; }
        }\nEND""")
    guest.send([_bytes(marks[name]) + frame[6:] for name, frame in (frames | {"last": arp(guest.mac, "0.0.0.0")}).items()])
    listing = guest.host.wait_until_succeeds(f"nft list set bridge witness seen | grep -z {marks['last']} | tr -d '\\0'")
    return {name for name in frames if marks[name] in listing}


def delivered(sender: StandIn, receiver: StandIn, frames: dict[str, bytes], timeout: float) -> set[str]:
    """Returns the names of the frames that reach a guest on the same host. br_netfilter would remove their marks."""
    mark = secrets.token_bytes(8)
    names: set[str] = set()
    with (sender.open_socket(socket.AF_PACKET, socket.SOCK_RAW) as out,
          receiver.open_socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS)) as listener):
        listener.settimeout(timeout)
        for name, frame in (frames | {"last": arp(sender.mac, "0.0.0.0")}).items():
            out.sendto(_bytes(receiver.mac) + frame[6:] + mark + name.encode(), ("eth0", 0))
        while "last" not in names:
            names.add(listener.recv(2000).partition(mark)[2].decode())
    return names - {"last", ""}
