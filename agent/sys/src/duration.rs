//! Formats durations for display.

/// Formats an age such as `12s`, `5m 3s`, `2h 7m` or `3d 4h`.
pub fn age(milliseconds: u64) -> String {
    let seconds = milliseconds / 1000;
    match (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60, seconds % 60) {
        (0, 0, 0, s) => format!("{s}s"),
        (0, 0, m, s) => format!("{m}m {s}s"),
        (0, h, m, _) => format!("{h}h {m}m"),
        (d, h, _, _) => format!("{d}d {h}h"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_have_two_parts_at_most() {
        assert_eq!(age(0), "0s");
        assert_eq!(age(61_000), "1m 1s");
        assert_eq!(age(7_260_000), "2h 1m");
        assert_eq!(age(90_000_000), "1d 1h");
    }
}
