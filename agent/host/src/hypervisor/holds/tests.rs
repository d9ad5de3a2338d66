//! Every interleaving of two holds, with a stop and with a crash at any request to the hypervisor.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::*;

const HOLDS: [Hold; 5] = [Hold::Operator, Hold::Backup, Hold::Disk, Hold::Mirror, Hold::Migration];

/// A QEMU whose client can be killed just before or after a request.
struct Qemu {
    execution: Execution,
    is_disk_full: bool,
    points_until_crash: Option<usize>,
}

impl Qemu {
    fn crash_point(&mut self) {
        let left = self.points_until_crash;
        self.points_until_crash = left.and_then(|left| left.checked_sub(1));
        if left == Some(0) {
            resume_unwind(Box::new(()));
        }
    }
}

impl ConnectedHypervisor for Qemu {
    fn execution(&mut self) -> io::Result<Execution> {
        Ok(self.execution)
    }

    fn send(&mut self, request: HoldRequest) -> io::Result<()> {
        self.crash_point();
        self.execution = match (request, self.execution) {
            (HoldRequest::Pause, Execution::Sent) | (HoldRequest::Resume, Execution::Asleep) => self.execution,
            (HoldRequest::Resume | HoldRequest::Wake, _) if !self.is_disk_full => Execution::Running,
            _ => Execution::Paused,
        };
        self.crash_point();
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Take(Hold),
    Release(Hold),
    /// The relay's second step of a migration's hold.
    RecordMigration,
    /// The relay's second step of a release.
    RemoveFile(Hold),
    Stop,
}

fn steps_of(hold: Hold) -> Vec<Step> {
    match hold {
        Hold::Migration => vec![Step::Take(hold), Step::RecordMigration, Step::Release(hold), Step::RemoveFile(hold)],
        Hold::Mirror => vec![Step::Take(hold), Step::Release(hold), Step::RemoveFile(hold)],
        _ => vec![Step::Take(hold), Step::Release(hold)],
    }
}

fn interleavings(one: &[Step], other: &[Step]) -> Vec<Vec<Step>> {
    if one.is_empty() || other.is_empty() {
        return vec![[one, other].concat()];
    }
    let continuations = [(one, other), (other, one)].into_iter().flat_map(|(first, second)| {
        interleavings(&first[1..], second).into_iter().map(|rest| [&first[..1], &rest].concat())
    });
    continuations.collect()
}

/// A mirror holds a guest only from its start, and the relay migrates no such guest.
fn is_possible(steps: &[Step]) -> bool {
    let position = |step| steps.iter().position(|known| *known == step);
    position(Step::Take(Hold::Mirror)).is_none_or(|at| at == 0)
        && position(Step::Take(Hold::Migration)).is_none_or(|at| Some(at) > position(Step::RemoveFile(Hold::Mirror)))
}

fn perform(step: Step, holds: Holds<'_>, qemu: &mut Qemu) -> io::Result<()> {
    match step {
        Step::Take(hold @ (Hold::Operator | Hold::Backup)) => holds.take(hold, qemu)?,
        Step::Take(Hold::Disk) if qemu.execution == Execution::Sent => qemu.is_disk_full = true,
        Step::Take(Hold::Migration) => qemu.execution = Execution::Sent,
        Step::Take(hold) => {
            holds.file(hold).map(File::create).transpose()?;
            qemu.is_disk_full = hold == Hold::Disk;
            qemu.execution = Execution::Paused;
        }
        Step::RecordMigration => drop(File::create(holds.file(Hold::Migration).unwrap())?),
        Step::Release(hold @ (Hold::Mirror | Hold::Migration)) => {
            _ = holds.apply_without(hold, qemu)?;
        }
        Step::Release(hold) => {
            qemu.is_disk_full &= hold != Hold::Disk;
            holds.release(hold, qemu)?;
        }
        Step::RemoveFile(hold) => holds.remove(hold)?,
        Step::Stop => {
            File::create(holds.run_dir.vm_run(holds.instance).stop())?;
            holds.override_for_stop(qemu)?;
        }
    }
    Ok(())
}

/// Compares the guest with a model after each step. Returns whether the crash was reached.
fn check(holds: Holds<'_>, steps: &[Step], crash_at: usize) -> bool {
    let mut qemu = Qemu { execution: Execution::Running, is_disk_full: false, points_until_crash: Some(crash_at) };
    let mut taken = Vec::new();
    let mut refused = Vec::new();
    let mut queue = steps.to_vec();
    while !queue.is_empty() {
        let step = queue.remove(0);
        let context = format!("at {step:?} of {steps:?}, crash {crash_at}");
        let before = qemu.execution;
        let is_with_relay = before == Execution::Sent || holds.awaits_relay();
        let result = catch_unwind(AssertUnwindSafe(|| perform(step, holds, &mut qemu))).unwrap_or_else(|_| {
            let is_recorded = HOLDS.iter().any(|hold| holds.file(*hold).is_some_and(|file| file.exists()));
            assert!(qemu.execution == Execution::Running || is_recorded || taken.contains(&Hold::Disk), "{context}");
            perform(step, holds, &mut qemu)
        });
        match (step, result) {
            (Step::Take(_), Err(_)) => assert!(qemu.execution == before && (is_with_relay || holds.is_stopping())),
            (_, Err(_)) => {
                assert!(qemu.execution == before && is_with_relay, "{context}");
                refused.push(step);
            }
            (Step::Take(hold), _) => taken.push(hold),
            (Step::Release(hold), _) => taken.retain(|other| *other != hold),
            (Step::Stop, _) => taken.retain(|hold| !matches!(hold, Hold::Operator | Hold::Backup)),
            (Step::RemoveFile(_), _) => queue = [std::mem::take(&mut refused), queue].concat(),
            (Step::RecordMigration, _) => {}
        }
        // A refused request may take effect with the relay's release, or when it is repeated.
        if refused.is_empty() && !matches!(step, Step::RemoveFile(_)) && !is_repeating(&queue, steps) {
            assert_eq!(qemu.execution == Execution::Running, taken.is_empty(), "{context}: {taken:?}");
        }
    }
    assert!(qemu.execution == Execution::Running && taken.is_empty(), "after {steps:?}, crash {crash_at}");
    run_dir::remove(&holds.run_dir.vm_run(holds.instance).stop()).unwrap();
    assert!(!HOLDS.iter().any(|hold| holds.has(*hold)), "after {steps:?}, crash {crash_at}");
    qemu.points_until_crash.is_none()
}

/// Returns whether `queue` starts with a request that was refused earlier.
fn is_repeating(queue: &[Step], steps: &[Step]) -> bool {
    !steps.ends_with(queue)
}

fn with_holds(test: impl FnOnce(Holds<'_>)) {
    let directory = tempfile::tempdir().unwrap();
    let run_dir = RunDir::new(directory.path());
    std::fs::create_dir(run_dir.vms()).unwrap();
    test(Holds::of(&run_dir, &"db-0".parse().unwrap()));
}

#[test]
fn a_guest_runs_exactly_when_nothing_holds_it() {
    let pairs = (0..HOLDS.len()).flat_map(|last| HOLDS[..last].iter().map(move |first| (*first, HOLDS[last])));
    let without_stop = pairs.flat_map(|(one, other)| interleavings(&steps_of(one), &steps_of(other)));
    let all = without_stop.flat_map(|steps| [interleavings(&steps, &[Step::Stop]), vec![steps]].concat());
    with_holds(|holds| {
        for steps in all.filter(|steps| is_possible(steps)) {
            let crashes = (0..100).take_while(|crash_at| check(holds, &steps, *crash_at)).count();
            assert!(crashes >= 2, "{steps:?}");
        }
    });
}

#[test]
fn a_sleeping_guest_is_woken_unless_it_is_held() {
    with_holds(|holds| {
        let sleeping = || Qemu { execution: Execution::Asleep, is_disk_full: false, points_until_crash: None };
        let [mut free, mut held, mut stopped] = [sleeping(), sleeping(), sleeping()];
        holds.wake_unless_held(&mut free).unwrap();
        File::create(holds.file(Hold::Operator).unwrap()).unwrap();
        holds.wake_unless_held(&mut held).unwrap();
        holds.override_for_stop(&mut stopped).unwrap();
        let executions = [free, held, stopped].map(|qemu| qemu.execution);
        assert_eq!(executions, [Execution::Running, Execution::Asleep, Execution::Running]);
    });
}

#[test]
fn a_failed_pause_is_an_operators_hold_only_if_it_may_yet_take_effect() {
    struct Failing(io::ErrorKind);
    impl ConnectedHypervisor for Failing {
        fn execution(&mut self) -> io::Result<Execution> {
            Ok(Execution::Running)
        }
        fn send(&mut self, _: HoldRequest) -> io::Result<()> {
            Err(self.0.into())
        }
    }
    with_holds(|holds| {
        let is_held = [io::ErrorKind::Other, io::ErrorKind::WouldBlock, io::ErrorKind::Other].map(|kind| {
            holds.take(Hold::Operator, &mut Failing(kind)).unwrap_err();
            holds.is_paused()
        });
        assert_eq!(is_held, [false, true, true]);
    });
}
