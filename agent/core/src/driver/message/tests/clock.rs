//! Tests of the driver's timers.

use super::*;

#[test]
fn nothing_happens_before_the_next_timer_fires() {
    for mut driver in [follower(), candidate(), leader()] {
        persist(&mut driver);
        let role = driver.soft_state().role;
        for round in 0..3 {
            let before = driver.ticks_until_timer();
            (1..before).for_each(|_| driver.tick());
            assert!(driver.next_batch().is_none(), "{role:?}, round {round}: it acted within {before} ticks");
            assert_eq!(driver.ticks_until_timer(), 1);
            driver.tick();
            assert!(driver.next_batch().is_some(), "{role:?}, round {round}: it doesn't act at tick {before}");
            persist(&mut driver);
        }
    }
}

#[test]
fn server_with_pending_writes_wins_no_election() {
    let mut driver = follower();
    driver.step(Message { index: 9, log_term: 5, entries: vec![entry(10, 5)], ..append() }).unwrap();
    let writes = drain_writes(&mut driver);
    let handover = message(MessageType::MsgTimeoutNow);
    assert_eq!(
        inconsistent(&mut driver, handover.clone()),
        "this server cannot become leader before its log is persisted"
    );
    assert!(
        driver.step(handover).unwrap_err().may_be_stale(),
        "the sender abandoned the leadership transfer and continued"
    );
    (0..2 * ELECTION_TICKS).for_each(|_| driver.tick());
    assert_eq!(driver.soft_state().role, RaftRole::Candidate);
    for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        let granted = Message { term: 6, ..message(kind) };
        assert_eq!(inconsistent(&mut driver, granted.clone()), "this server has not requested votes yet");
        assert!(driver.step(granted).unwrap_err().may_be_stale(), "the server may have been a candidate earlier");
    }
    driver.persisted(WalWrite::write_all(writes, &mut Disk).unwrap().unwrap());
    persist(&mut driver);
    for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        driver.step(Message { term: 6, ..message(kind) }).unwrap();
        persist(&mut driver);
    }
    assert_eq!(driver.soft_state().role, RaftRole::Leader);
}
