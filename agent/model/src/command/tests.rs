use super::*;

fn entry() -> LogEntry {
    LogEntry {
        at: Timestamp(1_700_000_000_000),
        decided_in: Some(Term(3)),
        request: None,
        command: Command::Place { instance: "web-0".parse().unwrap(), node: NodeId(2), generation: Generation(1) },
    }
}

#[test]
fn an_entry_round_trips() {
    assert_eq!(LogEntry::decode(&entry().encode()).unwrap(), entry());
}

#[test]
fn the_encoding_of_an_entry_is_stable() {
    let head = [1, 0x80, 0xd0, 0x95, 0xff, 0xbc, 0x31, 1, 3, 0, 9, 5];
    assert_eq!(entry().encode(), [&head[..], b"web-0", &[2, 1]].concat());
}

#[test]
fn an_entry_from_a_newer_agent_is_reported_as_newer() {
    let mut newer = entry().encode();
    newer[0] = u8::try_from(Level::NEWEST.0 + 1).unwrap();
    assert!(LogEntry::decode(&newer).unwrap_err().to_string().contains("newer agent"));
    let raise = LogEntry { command: Command::RaiseLevel { level: Level(u64::MAX) }, ..entry() };
    let marked_as_old = [&[1][..], &postcard::to_vec(&raise).unwrap()].concat();
    assert!(matches!(LogEntry::decode(&marked_as_old), Err(Unreadable::Newer(Level(u64::MAX)))));
    let mut longer = entry().encode();
    longer.push(0);
    assert!(matches!(LogEntry::decode(&longer), Err(Unreadable::Damaged)));
    assert!(matches!(LogEntry::decode(&[]), Err(Unreadable::Damaged)));
}

#[test]
fn a_truncated_entry_is_rejected() {
    let bytes = entry().encode();
    for length in 0..bytes.len() {
        assert!(LogEntry::decode(&bytes[..length]).is_err(), "{length} of {}", bytes.len());
    }
}
