//! Checks the files that are generated from the code. `BLIXARD_WRITE=1` rewrites them instead.

use std::path::Path;

/// Asserts that `regenerate` does not change the file at `path`, which is relative to the repository.
pub fn assert_current(path: &str, regenerate: impl FnOnce(&mut String)) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    let committed = std::fs::read_to_string(&file).expect(path);
    let mut fresh = committed.clone();
    regenerate(&mut fresh);

    if std::env::var_os("BLIXARD_WRITE").is_some() {
        std::fs::write(&file, fresh).expect(path);
    } else {
        let difference = fresh.lines().zip(committed.lines()).find(|(fresh, committed)| fresh != committed);
        assert!(fresh == committed, "{path} is out of date; run this test with BLIXARD_WRITE=1\n{difference:#?}");
    }
}

/// Asserts that the first table below `heading` in the page at `path` has these `rows`. Each ends with a newline.
///
/// The rest of the page, including the table's header, is written by hand.
pub fn assert_table_current(path: &str, heading: &str, rows: &str) {
    const HEADER_END: &str = "| --- |\n";

    assert_current(path, |page| {
        let section = page.find(&format!("# {heading}\n")).expect(heading);
        let start = section + page[section..].find(HEADER_END).expect("the section has a table") + HEADER_END.len();
        let old_rows = page[start..].split_inclusive('\n').take_while(|line| line.starts_with('|'));
        let end = start + old_rows.map(str::len).sum::<usize>();
        page.replace_range(start..end, rows);
    });
}
