//! Reads a table in `/proc/net` line by line, because `procfs` rejects a whole table for one line that it cannot parse.
//!
//! Ordinary hosts have such lines: a link whose name is not UTF-8, the neighbour of a tunnel, which has no hardware address,
//! or a route's metric from 2^31 on, which some kernels print as a negative number.

use procfs::FromBufRead;

/// Returns each valid line as a table of its own. An unreadable file has none.
pub fn read<Table: FromBufRead>(path: &str) -> Vec<Table> {
    parse(&std::fs::read(path).unwrap_or_default())
}

fn parse<Table: FromBufRead>(bytes: &[u8]) -> Vec<Table> {
    let text = String::from_utf8_lossy(bytes);
    let Some((header, rows)) = text.split_once('\n') else { return Vec::new() };
    rows.lines().filter_map(|row| Table::from_buf_read(format!("{header}\n{row}").as_bytes()).ok()).collect()
}

#[cfg(test)]
mod tests {
    use procfs::net::ArpEntries;

    use super::*;

    #[test]
    fn an_odd_line_hides_no_other() {
        let table = b"IP address  HW type  Flags  HW address         Mask  Device\n\
                      0.0.0.0     0xfffe   0x6                       *     tun0\n\
                      192.0.2.1   0x1      0x2    02:00:00:00:01:01  *     br\xff\n\
                      192.0.2.2   0x1      0x2    02:00:00:00:01:02  *     br0\n";
        let entries = parse::<ArpEntries>(table).into_iter().flat_map(|row| row.0);
        assert_eq!(entries.map(|entry| entry.ip_address.to_string()).collect::<Vec<_>>(), ["192.0.2.1", "192.0.2.2"]);
    }
}
