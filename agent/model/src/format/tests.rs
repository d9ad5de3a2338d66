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
struct Extended {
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

fn extended(colour: Option<&str>, weight: u64) -> Extended {
    let Old { name, size, last } = old();
    Extended { name, colour: colour.map(str::to_owned), size, last, weight }
}

/// Decodes the bytes as an agent that supports level 2.
fn read(bytes: &[u8]) -> Extended {
    let (level, body) = split(bytes);
    with_level(level, || postcard::from_bytes(body)).0.unwrap()
}

#[test]
fn a_value_that_an_older_level_can_express_has_that_levels_bytes() {
    let bytes = encode_row(&old());
    assert_eq!(bytes, postcard::to_vec(&old()).unwrap());
    assert_eq!(encode_row(&extended(None, 0)), bytes);
    assert_eq!(read(&bytes), extended(None, 0));
    assert_eq!(level_of(&extended(None, 0)), Level(1));
    assert_eq!(encode_entry(&vec![extended(None, 0)], Level(1)), encode_entry(&vec![old()], Level(1)));
}

#[test]
fn a_value_that_needs_a_later_level_is_marked_and_round_trips() {
    for value in [extended(Some("red"), 0), extended(None, 7), extended(Some(""), 7)] {
        let bytes = encode_row(&value);
        assert_eq!(bytes[..2], [0x82, 0]);
        assert_eq!((read(&bytes), level_of(&value)), (value.clone(), Level(2)));
        let nested = (old(), vec![extended(None, 0), value.clone()]);
        assert_eq!(level_of(&nested), Level(2), "at any depth");
        assert_eq!(level_of_entry(&encode_entry(&nested, Level(1))), Level(2));
    }
}

#[test]
fn the_error_of_an_old_agent_names_the_level_and_says_to_keep_the_data() {
    let newest = Level::NEWEST.0;
    let later = u8::try_from(newest + 1).unwrap();
    let refused = decode_row::<Old>(&[&[LEVEL_MARKER | later, 0], &encode_row(&old())[..]].concat()).unwrap_err();
    assert_eq!(refused, Unreadable::Newer(Level(newest + 1)));
    assert_eq!(decode_entry::<Old>(&[later, 1]).unwrap_err(), refused);
    let text = refused.to_string();
    assert!(text.contains(crate::NEWER_AGENT_HINT) && text.contains("feature level"), "{text}");
}

#[test]
fn corrupt_bytes_are_reported_as_damaged() {
    let bytes = encode_row(&old());
    for length in 0..bytes.len() {
        assert_eq!(decode_row::<Old>(&bytes[..length]), Err(Unreadable::Damaged));
    }
    assert_eq!(decode_row::<Old>(&[&bytes[..], &[0]].concat()), Err(Unreadable::Damaged));
    assert_eq!(decode_entry::<Old>(&[]), Err(Unreadable::Damaged));
}

#[test]
fn no_encoded_integer_starts_like_a_level_marker() {
    for number in (0..100_000_u64).chain([u64::MAX, 1 << 62]) {
        assert_eq!(split(&postcard::to_vec(&number).unwrap()).0, Level::OLDEST, "{number}");
    }
}

#[test]
fn human_readable_formats_include_the_fields_of_all_levels() {
    let json = serde_json::to_string(&extended(Some("red"), 7)).unwrap();
    assert_eq!(serde_json::from_str::<Extended>(&json).unwrap(), extended(Some("red"), 7));
    let without = r#"{ "name": "a", "size": 300, "last": true }"#;
    assert_eq!(serde_json::from_str::<Extended>(without).unwrap(), extended(None, 0));
}

#[test]
fn versioned_fields_cannot_be_encoded_outside_this_module() {
    assert!(postcard::to_vec(&extended(None, 0)).is_err());
}

#[test]
fn a_field_inside_a_field_of_an_earlier_level_is_stored() {
    #[derive(Default, PartialEq, Debug, Serialize, Deserialize)]
    struct Inner(u8, #[serde(default, with = "since_7")] u8);
    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Outer(u8, #[serde(default, with = "since_3")] Inner);
    for (inner, level) in [(Inner(1, 0), 3), (Inner(1, 5), 7)] {
        let value = Outer(1, inner);
        assert_eq!((level_of(&value), decode_row(&encode_row(&value))), (Level(level), Ok(value)));
    }
}
