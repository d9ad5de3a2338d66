"""Routed subnets, and the frames and connections with which scenarios probe a network."""
