//! Landlock domains. A process in one can neither trace a process outside it, nor open its memory or its root directory.

use landlock::{
    AccessFs, CompatLevel, Compatible as _, PathBeneath, Ruleset, RulesetAttr as _, RulesetCreatedAttr as _, Scope,
};

use super::Gap;

type Error = Box<dyn std::error::Error>;

/// What a process can signal, and whose abstract sockets it can connect to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Signals {
    /// Only the processes of its own domain.
    Confined,
    /// All processes of its user. A shutdown script may signal its hypervisor, whose domain it cannot join.
    Open,
}

/// Puts the calling thread into a new domain.
///
/// # Errors
/// Returns what stays open, because the kernel lacks or denies it.
pub fn enter(signals: Signals) -> Result<(), Gap> {
    if signals == Signals::Confined && enter_scoped().is_ok() {
        return Ok(());
    }
    enter_unscoped().map_err(|_| Gap::Processes)?;
    if signals == Signals::Confined { Err(Gap::Signals) } else { Ok(()) }
}

/// Requires Linux 6.12.
fn enter_scoped() -> Result<(), Error> {
    required().scope(Scope::Signal | Scope::AbstractUnixSocket)?.create()?.restrict_self()?;
    Ok(())
}

/// Requires Linux 5.19. A domain must restrict something, so this one restricts renames, and then allows all of them.
fn enter_unscoped() -> Result<(), Error> {
    let everywhere = PathBeneath::new(landlock::PathFd::new("/")?, AccessFs::Refer);
    required().handle_access(AccessFs::Refer)?.create()?.add_rule(everywhere)?.restrict_self()?;
    Ok(())
}

fn required() -> Ruleset {
    Ruleset::default().set_compatibility(CompatLevel::HardRequirement)
}
