//! Tests of both checkers, with linearizable and non-linearizable histories.

use blixard_history::{Cell, Change, Operation, Presence, Request, Response, Value};

use super::{replay, search};

/// Builder for a hand-written history. Each operation has a call time, a return time, a request and responses.
#[derive(Default)]
struct History(Vec<Operation>);

const R: &str = "r";

fn value(content: u64) -> Value {
    Value { content, running: false }
}

fn put(content: u64) -> Change {
    Change::Put { value: value(content), must: None }
}

fn make(content: u64) -> Change {
    Change::Put { value: value(content), must: Some(Presence::Absent) }
}

impl History {
    fn request(
        mut self,
        called: u64,
        returned: impl Into<Option<u64>>,
        request: Request,
        responses: &[Response],
    ) -> Self {
        let id = self.0.len() as u64;
        let returned = returned.into();
        let client = u32::try_from(id).unwrap();
        self.0.push(Operation { id, client, called, returned, request, responses: responses.to_vec() });
        self.0.sort_by_key(|operation| operation.called);
        self
    }

    fn change(self, called: u64, returned: impl Into<Option<u64>>, change: Change, responses: &[Response]) -> Self {
        self.request(called, returned, Request::Change { register: R.to_owned(), change }, responses)
    }

    fn done(self, called: u64, returned: u64, change: Change, index: u64) -> Self {
        self.change(called, returned, change, &[Response::Done { index }])
    }

    fn refused(self, called: u64, returned: u64, change: Change, index: impl Into<Option<u64>>) -> Self {
        self.change(called, returned, change, &[Response::Refused { index: index.into() }])
    }

    fn unknown(self, called: u64, change: Change) -> Self {
        self.change(called, None, change, &[])
    }

    fn read(self, called: u64, returned: u64, cell: Cell, index: impl Into<Option<u64>>) -> Self {
        let response = Response::Cells { index: index.into(), cells: vec![cell] };
        self.request(called, returned, Request::Read { registers: vec![R.to_owned()] }, &[response])
    }

    /// Returns the number of violations found by the replay and by the search.
    fn check(&self) -> (usize, usize) {
        let replay = replay::check(&self.0);
        let search = search::check(&self.0);
        assert_eq!((replay.given_up, search.unknown), (0, 0));
        (replay.violations.len(), search.violations.len())
    }

    fn is_linearizable(&self) {
        let replay = replay::check(&self.0);
        let search = search::check(&self.0);
        assert!(replay.violations.is_empty(), "{:#?}", replay.violations);
        assert!(search.violations.is_empty(), "{:#?}", search.violations);
    }

    fn is_caught_by_both(&self) {
        let (replay, search) = self.check();
        assert!(replay > 0, "the replay finds nothing");
        assert!(search > 0, "the search finds nothing");
    }
}

#[test]
fn sequential_and_concurrent_operations_are_linearizable() {
    History::default()
        .read(1, 2, None, 4)
        .done(3, 6, make(1), 5)
        .read(4, 7, None, 4)
        .read(5, 8, Some(value(1)), 5)
        .refused(9, 10, make(2), None)
        .refused(11, 14, make(3), 9)
        .done(12, 15, Change::SetRunning { running: true }, 8)
        .read(16, 17, Some(Value { content: 1, running: true }), None)
        .done(18, 19, Change::Remove, 12)
        .refused(20, 21, Change::SetRunning { running: false }, 13)
        .read(22, 23, None, 20)
        .is_linearizable();
}

#[test]
fn a_change_of_unknown_outcome_applies_at_most_once_after_its_call() {
    let begin = || History::default().done(1, 2, make(1), 5).unknown(3, put(2));
    begin().read(4, 5, Some(value(1)), 6).read(6, 7, Some(value(1)), 9).is_linearizable();
    begin().read(4, 5, Some(value(2)), 6).read(6, 7, Some(value(2)), 9).is_linearizable();
    begin().read(4, 5, Some(value(1)), 6).done(6, 7, put(3), 7).read(8, 9, Some(value(2)), 9).is_linearizable();
    let twice = begin().read(4, 5, Some(value(2)), 6).done(6, 7, put(3), 7).read(8, 9, Some(value(2)), 9);
    twice.is_caught_by_both();
    let early = History::default().done(1, 2, make(1), 5).read(3, 4, Some(value(2)), 6).unknown(5, put(2));
    early.is_caught_by_both();
}

#[test]
fn several_changes_of_unknown_outcome_can_combine() {
    History::default()
        .done(1, 2, make(1), 5)
        .unknown(3, Change::Remove)
        .unknown(4, make(2))
        .read(5, 6, Some(value(2)), 8)
        .done(7, 8, Change::SetRunning { running: true }, 9)
        .refused(9, 10, make(7), None)
        .read(11, 12, Some(Value { content: 2, running: true }), 9)
        .is_linearizable();
}

#[test]
fn a_definitely_failed_change_must_not_be_visible() {
    let not_done = || History::default().done(1, 2, make(1), 5).change(3, 4, put(2), &[Response::Nothing]);
    not_done().read(5, 6, Some(value(1)), 6).is_linearizable();
    not_done().read(5, 6, Some(value(2)), 6).is_caught_by_both();
}

#[test]
fn a_stale_read_is_caught() {
    let begin = || History::default().done(1, 2, make(1), 5).done(3, 4, put(2), 6);
    begin().read(5, 6, Some(value(1)), 5).is_caught_by_both();
    begin().read(5, 6, Some(value(1)), None).is_caught_by_both();
    begin().read(5, 6, None, 4).is_caught_by_both();
}

#[test]
fn two_reads_in_the_wrong_order_are_caught() {
    let begin = || History::default().done(1, 2, make(1), 5).done(3, 10, put(2), 6);
    begin().read(4, 5, Some(value(2)), None).read(6, 7, Some(value(1)), None).is_caught_by_both();
    begin().read(4, 5, Some(value(1)), None).read(6, 7, Some(value(2)), None).is_linearizable();
}

#[test]
fn a_lost_write_is_caught() {
    History::default().done(1, 2, make(1), 5).read(3, 4, None, 9).is_caught_by_both();
    History::default().done(1, 2, make(1), 5).done(3, 4, make(2), 9).is_caught_by_both();
    let lost = History::default().done(1, 2, make(1), 5).refused(3, 4, Change::Remove, None);
    lost.is_caught_by_both();
    let lost = History::default().done(1, 2, make(1), 5).refused(3, 4, Change::Remove, 8);
    lost.is_caught_by_both();
}

#[test]
fn two_successful_conditional_creates_are_caught() {
    History::default().done(1, 4, make(1), 5).done(2, 3, make(2), 6).is_caught_by_both();
    // Also if both responses report the same index.
    History::default().done(1, 4, make(1), 5).done(2, 3, make(2), 5).is_caught_by_both();
}

#[test]
fn a_write_that_is_applied_twice_is_caught() {
    History::default()
        .done(1, 2, put(1), 5)
        .done(3, 4, put(2), 6)
        .read(5, 6, Some(value(2)), 6)
        .read(7, 8, Some(value(1)), 7)
        .is_caught_by_both();
}

#[test]
fn a_read_from_the_future_is_caught() {
    History::default().read(1, 2, Some(value(1)), 5).done(3, 4, make(1), 5).is_caught_by_both();
    History::default().read(1, 2, Some(value(1)), None).done(3, 4, make(1), 5).is_caught_by_both();
}

#[test]
fn a_read_of_two_registers_must_be_atomic() {
    let both = |called, returned, index, cells: [Cell; 2]| {
        let response = Response::Cells { index: Some(index), cells: cells.to_vec() };
        let registers = vec![R.to_owned(), "s".to_owned()];
        move |history: History| history.request(called, returned, Request::Read { registers }, &[response])
    };
    let second = Request::Change { register: "s".to_owned(), change: put(2) };
    let begin =
        || History::default().done(1, 9, put(1), 5).request(2, 8, second.clone(), &[Response::Done { index: 6 }]);
    both(3, 4, 5, [Some(value(1)), None])(begin()).is_linearizable();
    // Each register is linearizable by itself. Only the replay knows the order of the entries.
    assert_eq!(both(3, 4, 6, [None, Some(value(2))])(begin()).check(), (1, 0));
}

#[test]
fn out_of_order_log_indexes_are_caught_by_the_replay() {
    assert_eq!(History::default().done(1, 2, put(1), 7).done(3, 4, put(2), 6).check(), (1, 0));
    assert_eq!(History::default().done(1, 2, put(1), 7).read(3, 4, None, 6).check(), (1, 1));
}

#[test]
fn a_retried_request_must_get_the_same_response() {
    let responses = |second| [Response::Done { index: 5 }, Response::Done { index: second }];
    History::default().change(1, 2, make(1), &responses(5)).is_linearizable();
    assert_eq!(History::default().change(1, 2, make(1), &responses(6)).check().0, 1);
}
