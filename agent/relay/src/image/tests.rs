use super::*;

#[test]
fn only_a_recently_written_file_on_zfs_is_not_searched_for_holes() {
    let is_cheap = |kind, seconds| is_seek_cheap(kind, || Some(Duration::from_secs(seconds)));
    let ext4 = 0xef53;
    assert_eq!([is_cheap(ext4, 0), is_cheap(ZFS_MAGIC, 0), is_cheap(ZFS_MAGIC, 60)], [true, false, true]);
}
