//! Counts and sizes in messages.

/// Formats a count with its noun: `1 CPU`, `2 CPUs`.
pub fn count(of: usize, thing: &str) -> String {
    format!("{of} {thing}{}", if of == 1 { "" } else { "s" })
}

/// Formats a number of bytes: `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    let (unit, shift) =
        [("TiB", 40), ("GiB", 30)].into_iter().find(|(_, shift)| bytes >> shift > 0).unwrap_or(("MiB", 20));
    let tenths = (u128::from(bytes) * 10) >> shift;
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}
