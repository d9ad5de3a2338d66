//! Finds what `blixard vm rollback --to` means: the name of a snapshot, a revision, or a time, in that order.

use blixard_model::manifest::VmSpec;
use blixard_model::types::InstanceId;
use blixard_proto::api::{KnownRelease, VolumeBackup};
use blixard_proto::state::copy_date;

use super::{deployed_at, spec_of};

/// A shorter text is not taken for the start of a revision.
const MIN_REVISION_CHARS: usize = 4;

/// The target of a rollback, as the user has given it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct When {
    pub text: String,
    /// The last Unix time in milliseconds that `text` covers, if it reads as a time.
    pub until: Option<u64>,
}

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChoiceError {
    #[error(
        "no {noun} has the name or revision {text:?}\nhint: `blixard vm history` lists them; a time is such as 13:00"
    )]
    NotFound { noun: &'static str, text: String },
    #[error("no {noun} is from {} or earlier\nhint: `blixard vm history` lists them", copy_date(*until))]
    TooEarly { noun: &'static str, until: u64 },
    #[error("the revision {0:?} is ambiguous\nhint: give more of its digits")]
    Ambiguous(String),
    #[error("snapshot {name} is on {host}, which is unreachable\nhint: start {host}, or choose another snapshot")]
    Unreachable { name: String, host: String },
    #[error("snapshot {name} is damaged: {damage}\nhint: choose another snapshot")]
    Damaged { name: String, damage: String },
    #[error("snapshot {0} has not recorded its release\nhint: `blixard volume rollback` restores only its data")]
    NoRelease(String),
    #[error("the declaration of that release is no longer known\nhint: deploy its revision instead")]
    Forgotten,
    #[error(
        "{0} has no snapshot of that release, so the replicas cannot return together\n\
         hint: choose another snapshot, or use `blixard volume rollback` for one instance"
    )]
    NoPeer(String),
}

/// A release, and a time at which the VM had it.
struct Moment<'a> {
    at: u64,
    snapshot: Option<&'a VolumeBackup>,
    release: Option<&'a KnownRelease>,
}

impl<'a> Moment<'a> {
    fn of_snapshot(snapshot: &'a VolumeBackup) -> Self {
        Self { at: snapshot.created_at, snapshot: Some(snapshot), release: snapshot.release.as_ref() }
    }

    /// Returns the full revision, if `text` is that, its start, or the form in which it is shown.
    fn revision_matching(&self, text: &str) -> Option<&'a str> {
        let origin = self.release?.origin.as_ref()?;
        let is_start = text.len() >= MIN_REVISION_CHARS && origin.revision.starts_with(text);
        (is_start || !text.is_empty() && [&origin.revision, &origin.short_revision].iter().any(|known| *known == text))
            .then_some(&origin.revision)
    }

    /// Returns the release, which must be known completely.
    fn usable_release(&self) -> Result<(&'a KnownRelease, VmSpec), ChoiceError> {
        if let Some(snapshot) = self.snapshot.filter(|snapshot| snapshot.unreachable) {
            return Err(ChoiceError::Unreachable { name: snapshot.name.clone(), host: snapshot.host.clone() });
        }
        let unknown = || self.snapshot.map_or(ChoiceError::Forgotten, |one| ChoiceError::NoRelease(one.name.clone()));
        self.release.and_then(|release| Some((release, spec_of(release)?))).ok_or_else(unknown)
    }
}

/// Returns the last of `moments` that `when` means. Each is a `noun`.
fn find<'m, 'a>(moments: &'m [Moment<'a>], when: &When, noun: &'static str) -> Result<&'m Moment<'a>, ChoiceError> {
    let When { text, until } = when;
    if let Some(named) = moments.iter().rfind(|moment| moment.snapshot.is_some_and(|snapshot| snapshot.name == *text)) {
        return Ok(named);
    }

    if let Some(latest) = moments.iter().rfind(|moment| moment.revision_matching(text).is_some()) {
        let mut revisions = moments.iter().filter_map(|moment| moment.revision_matching(text));
        let is_ambiguous = revisions.any(|revision| Some(revision) != latest.revision_matching(text));
        return if is_ambiguous { Err(ChoiceError::Ambiguous(text.clone())) } else { Ok(latest) };
    }

    let until = until.ok_or_else(|| ChoiceError::NotFound { noun, text: text.clone() })?;
    moments.iter().rfind(|moment| (1..=until).contains(&moment.at)).ok_or(ChoiceError::TooEarly { noun, until })
}

/// Returns the release that the VM had `when`, for a rollback that keeps the data.
///
/// # Errors
/// There is none, or its declaration is not known.
pub fn release<'a>(
    releases: &'a [KnownRelease],
    snapshots: &'a [VolumeBackup],
    when: &When,
) -> Result<&'a KnownRelease, ChoiceError> {
    let deployed = |release| Moment { at: deployed_at(release), snapshot: None, release: Some(release) };
    let mut moments: Vec<_> = releases.iter().map(deployed).chain(snapshots.iter().map(Moment::of_snapshot)).collect();
    moments.sort_by_key(|moment| moment.at);
    Ok(find(&moments, when, "release or snapshot")?.usable_release()?.0)
}

/// Returns a release, and a snapshot of it for each of its replicas among `instances`. The `snapshots` of each instance
/// are ordered oldest first.
///
/// One snapshot decides the release. Replicas take theirs one after another, so each gets the one that is closest to it.
///
/// # Errors
/// An instance has no such snapshot, or one cannot be used.
pub fn snapshots<'a>(
    instances: &[InstanceId],
    snapshots: &'a [VolumeBackup],
    when: &When,
) -> Result<(&'a KnownRelease, Vec<&'a VolumeBackup>), ChoiceError> {
    let first = instances.first().map(ToString::to_string);
    let decides = |snapshot: &&VolumeBackup| snapshot.name == when.text || Some(&snapshot.instance) == first.as_ref();
    let moments: Vec<_> = snapshots.iter().filter(decides).map(Moment::of_snapshot).collect();
    let decisive = find(&moments, when, "snapshot")?;
    let (release, spec) = decisive.usable_release()?;

    let is_of_release = |snapshot: &&VolumeBackup| {
        snapshot.release.as_ref().and_then(spec_of).is_some_and(|other| other.is_same_release(&spec))
    };
    // A later snapshot may already have the mistake that a time is meant to precede.
    let is_by_time = when.until.is_some() && decisive.snapshot.is_some_and(|snapshot| snapshot.name != when.text);
    let is_in_time = |snapshot: &&VolumeBackup| !is_by_time || Some(snapshot.created_at) <= when.until;

    let mut chosen = Vec::new();
    for instance in instances.iter().filter(|id| usize::from(id.replica) < spec.runners.len()).map(ToString::to_string)
    {
        let own = snapshots.iter().rev().filter(|snapshot| snapshot.instance == instance);
        let distance =
            |snapshot: &&VolumeBackup| (snapshot.name != when.text, snapshot.created_at.abs_diff(decisive.at));
        let snapshot = own.filter(is_of_release).filter(is_in_time).min_by_key(distance);
        let snapshot = snapshot.ok_or(ChoiceError::NoPeer(instance))?;
        if !snapshot.damage.is_empty() {
            return Err(ChoiceError::Damaged { name: snapshot.name.clone(), damage: snapshot.damage.clone() });
        }
        chosen.push(snapshot);
    }
    Ok((release, chosen))
}
