//! The `blixard` binary at the next feature level, under a name of its own. Scenarios upgrade to it.

#[path = "../src/main.rs"]
mod binary;

fn main() -> std::process::ExitCode {
    binary::main()
}
