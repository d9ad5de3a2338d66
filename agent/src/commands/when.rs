//! The value of `--at` and `--to`: a name, or a time as GNU `date` reads it.

use blixard_daemon::history::choice::When;
use blixard_proto::api::VolumeJobSpec;
use jiff::civil::{Date, Time};
use jiff::{ToSpan as _, ZonedDateTime};
use parse_datetime::{ParsedDateTime, parse_datetime_at_date};

/// Parses the value in the local time zone.
pub fn parse(text: &str) -> Result<When, String> {
    parse_at(text, &ZonedDateTime::now())
}

/// Makes a job use the backup or snapshot that `when` means, or else the latest.
pub fn select(spec: &mut VolumeJobSpec, when: Option<&When>) {
    spec.name = when.map_or_default(|when| when.text.clone());
    spec.until = when.and_then(|when| when.until).unwrap_or(0);
}

fn parse_at(text: &str, now: &ZonedDateTime) -> Result<When, String> {
    let parsed = if may_be_time(text) { parse_datetime_at_date(now.clone(), text).ok() } else { None };
    let until = match parsed.and_then(ParsedDateTime::into_zoned) {
        Some(time) if time > *now => return Err("that time is in the future; try \"yesterday 13:00\"".to_owned()),
        Some(time) => Some(u64::try_from(end_of(&time, text)).map_err(|_| "that time is before 1970".to_owned())?),
        None => None,
    };
    Ok(When { text: text.to_owned(), until })
}

/// The library reads nearly any letter or number as a time, so a mistyped name would select some other point.
fn may_be_time(text: &str) -> bool {
    let is_date = text.parse::<Date>().is_ok_and(|date| date.to_string() == text);
    is_date || ["yesterday", "today", "now"].contains(&text) || text.trim().contains([':', ' '])
}

/// Returns the last millisecond of the day, minute or second that `text` names. `13:00` thus includes the point that was
/// taken at 13:00:03, and a date includes that day's backup.
fn end_of(time: &ZonedDateTime, text: &str) -> i64 {
    let span = match text.matches(':').count() {
        _ if time.subsec_nanosecond() > 0 => 1.millisecond(),
        0 if time.time() == Time::midnight() => 1.day(),
        0 | 1 if time.second() == 0 => 1.minute(),
        _ => 1.second(),
    };
    time.saturating_add(span).timestamp().as_millisecond() - 1
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use jiff::tz::TimeZone;

    use super::*;

    fn until(text: &str) -> Result<Option<String>, String> {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2026-10-26T13:30:10.5Z".parse::<Timestamp>().unwrap().to_zoned_datetime(berlin);
        let shown = |until: u64| Timestamp::from_millisecond(until.cast_signed()).unwrap().to_string();
        Ok(parse_at(text, &now)?.until.map(shown))
    }

    #[test]
    fn a_time_is_local_and_covers_all_of_its_last_unit() {
        for (text, expected) in [
            ("13:00", "2026-10-26T12:00:59.999Z"),
            ("13:00:00", "2026-10-26T12:00:00.999Z"),
            ("2 hours ago", "2026-10-26T11:30:10.5Z"),
            ("yesterday", "2026-10-25T13:30:10.5Z"),
            ("yesterday 15:00", "2026-10-25T14:00:59.999Z"),
            ("2026-10-25", "2026-10-25T22:59:59.999Z"),
            ("2026-10-26", "2026-10-26T22:59:59.999Z"),
            ("2026-10-20T08:00:00Z", "2026-10-20T08:00:00.999Z"),
            // This time occurs twice, and the earlier one cannot include a later mistake.
            ("2026-10-25 02:30", "2026-10-25T00:30:59.999Z"),
        ] {
            assert_eq!(until(text), Ok(Some(expected.to_owned())), "{text}");
        }
    }

    #[test]
    fn a_name_or_a_revision_is_no_time() {
        for text in
            ["v2", "a", "1", "1234", "20261020", "may", "before-migration", "2026-10-20T02-00-05Z", "s@beta", ""]
        {
            assert_eq!(until(text), Ok(None), "{text}");
        }
    }

    #[test]
    fn a_time_in_the_future_is_refused() {
        for text in ["23:00", "2 hours", "2027-01-01"] {
            assert!(until(text).unwrap_err().contains("future"), "{text}");
        }
    }
}
