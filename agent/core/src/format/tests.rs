use super::*;

/// A struct as defined at level 1.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Old {
    name: String,
    size: u32,
    last: bool,
}

/// The same struct with one new field in the middle and one at the end.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Grown {
    name: String,
    #[serde(default, with = "since_2")]
    colour: Option<String>,
    size: u32,
    last: bool,
    #[serde(default, with = "since_2")]
    weight: u64,
}

fn old() -> Old {
    Old { name: "a".to_owned(), size: 300, last: true }
}

fn grown(colour: Option<&str>, weight: u64) -> Grown {
    let Old { name, size, last } = old();
    Grown { name, colour: colour.map(str::to_owned), size, last, weight }
}

/// Decodes the bytes as an agent that supports level 2.
fn read(bytes: &[u8]) -> Grown {
    let (level, body) = split(bytes);
    at(level, || postcard::from_bytes(body)).0.unwrap()
}

#[test]
fn a_value_that_an_older_level_can_express_has_that_levels_bytes() {
    let bytes = row(&old());
    assert_eq!(bytes, postcard::to_stdvec(&old()).unwrap());
    assert_eq!(row(&grown(None, 0)), bytes);
    assert_eq!(read(&bytes), grown(None, 0));
    assert_eq!(level_of(&grown(None, 0)), Level(1));
    assert_eq!(entry(&vec![grown(None, 0)], Level(1)), entry(&vec![old()], Level(1)));
}

#[test]
fn a_value_that_needs_a_later_level_is_marked_and_round_trips() {
    for value in [grown(Some("red"), 0), grown(None, 7), grown(Some(""), 7)] {
        let bytes = row(&value);
        assert_eq!(bytes[..2], [0x82, 0]);
        assert_eq!((read(&bytes), level_of(&value)), (value.clone(), Level(2)));
        let nested = (old(), vec![grown(None, 0), value.clone()]);
        assert_eq!(level_of(&nested), Level(2), "however deep it lies");
        assert_eq!(level_of_entry(&entry(&nested, Level(1))), Level(2));
    }
}

#[test]
fn the_error_of_an_old_agent_names_the_level_and_says_to_keep_the_data() {
    let newest = Level::NEWEST.0;
    let later = u8::try_from(newest + 1).unwrap();
    let refused = read_row::<Old>(&[&[LATER | later, 0], &row(&old())[..]].concat()).unwrap_err();
    assert_eq!(refused, Unreadable::Newer(Level(newest + 1)));
    assert_eq!(read_entry::<Old>(&[later, 1]).unwrap_err(), refused);
    let text = refused.to_string();
    assert!(text.contains(crate::NEWER) && text.contains("feature level"), "{text}");
}

#[test]
fn corrupt_bytes_are_reported_as_damaged() {
    let bytes = row(&old());
    for length in 0..bytes.len() {
        assert_eq!(read_row::<Old>(&bytes[..length]), Err(Unreadable::Damaged));
    }
    assert_eq!(read_row::<Old>(&[&bytes[..], &[0]].concat()), Err(Unreadable::Damaged));
    assert_eq!(read_entry::<Old>(&[]), Err(Unreadable::Damaged));
}

#[test]
fn no_encoded_integer_starts_like_a_level_marker() {
    for number in (0..100_000_u64).chain([u64::MAX, 1 << 62]) {
        assert_eq!(split(&postcard::to_stdvec(&number).unwrap()).0, Level::OLDEST, "{number}");
    }
}

#[test]
fn human_readable_formats_include_the_fields_of_all_levels() {
    let json = serde_json::to_string(&grown(Some("red"), 7)).unwrap();
    assert_eq!(serde_json::from_str::<Grown>(&json).unwrap(), grown(Some("red"), 7));
    let without = r#"{ "name": "a", "size": 300, "last": true }"#;
    assert_eq!(serde_json::from_str::<Grown>(without).unwrap(), grown(None, 0));
}

#[test]
fn versioned_fields_cannot_be_encoded_outside_this_module() {
    assert!(postcard::to_stdvec(&grown(None, 0)).is_err());
}
