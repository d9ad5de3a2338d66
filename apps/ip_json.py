"""The fields that the apps read of `ip -json -details address` and `ip -json route`. ip omits those that do not apply."""

from typing import Required, TypedDict


class IpAddress(TypedDict, total=False):
    family: str
    local: str
    # The peer of a point-to-point address.
    address: str
    prefixlen: int
    scope: str
    label: str
    dynamic: bool


class KindSettings(TypedDict, total=False):
    """The settings of a VLAN, a bond and a bridge, respectively."""

    id: int
    mode: str
    vlan_filtering: int


class LinkInfo(TypedDict, total=False):
    info_kind: str
    info_data: KindSettings


class IpLink(TypedDict, total=False):
    ifname: Required[str]
    altnames: list[str]
    link_type: str
    address: str
    permaddr: str
    mtu: int
    # The bridge or bond of which it is a port.
    master: str
    # The parent of a VLAN or a macvlan.
    link: str | None
    linkinfo: LinkInfo
    addr_info: list[IpAddress]


class Via(TypedDict):
    """A gateway of the other address family."""

    host: str


class RouteMetrics(TypedDict, total=False):
    mtu: int


class IpRoute(TypedDict, total=False):
    dst: str
    # A unicast route has none.
    type: str
    dev: str
    protocol: str
    gateway: str
    via: Via
    nexthops: list[object]
    prefsrc: str
    metric: int
    metrics: list[RouteMetrics]
