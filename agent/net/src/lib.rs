//! The network service: bridges, anti-spoofing, firewalls, private networks and services on one host.
//!
//! The [`service`] gathers [`facts`], computes a [`plan`] from them and the cluster's directory, and applies it.

mod apply;
pub mod facts;
pub mod host_firewall;
pub mod plan;
pub mod service;
