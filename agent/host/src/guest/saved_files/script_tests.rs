//! Tests of the guest's script, `modules/guest/saved-files.sh`, in a mount namespace that stands in for the guest.

use std::process::Command;

/// Defines the steps. `boot` empties the guest's file systems, and `new` and `released` run the two scripts.
const GUEST: &str = r#"
exec 3<modules/guest/saved-files.sh 4<tests/upgrade/saved-files.sh
for dir in /dev /sys/block /run /var /mnt; do mount -t tmpfs none $dir; done
mknod /dev/null c 1 3 && mkdir /sys/block/vdz && cat <&3 >/dev/new && cat <&4 >/dev/released && cd /mnt
printf '%-32767s\n' 'blixard-files 0 0 -' >/dev/vdz
new() { bash /dev/new "$@"; }
released() { bash /dev/released "$@"; }
boot() { find /run /var /mnt -mindepth 1 -delete; }
has() { [ "$(find . -mindepth 1 | LC_ALL=C sort | cut -c3- | tr '\n' ,)" = "$1" ]; }
saves() { [ "$(head -n 1 /dev/vdz | cut -d' ' -f2)" = "$1" ]; }
fails() { if "$@"; then return 1; fi; }
"#;

fn run(steps: &str) {
    let mut command = Command::new("unshare");
    command.args(["--mount", "bash", "-euxc", &format!("{GUEST}{steps}")]);
    let output = command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn as_root_the_last_deleted_file_stays_deleted() {
    run(r"
        new restore /mnt/key; new save /mnt/key; saves 0
        touch key; new save /mnt/key; new save /mnt/key; saves 1
        boot; new restore /mnt/key; has key,
        rm key; new save /mnt/key; new save /mnt/key; saves 2
        boot; new restore /mnt/key; has ''
    ");
}

#[test]
fn as_root_a_deleted_file_of_the_image_stays_deleted_and_a_new_one_is_kept() {
    run(r"
        image() { boot; mkdir -p d/sub d/now-file; touch d/a d/b d/sub/c d/now-file/x top; }
        image; new restore /mnt/d /mnt/top
        rm -r d/a d/sub d/now-file top; touch d/now-file; new save /mnt/d /mnt/top
        for _ in 1 2; do
          image; touch d/new; new restore /mnt/d /mnt/top; has d,d/b,d/new,d/now-file,
          new save /mnt/d /mnt/top
        done
        touch d/a; new save /mnt/d
        image; new restore /mnt/d; has d,d/a,d/b,d/new,d/now-file,top,
    ");
}

#[test]
fn as_root_the_list_of_deleted_names_is_bounded() {
    run(r"
        mkdir d; touch d/image; new restore /mnt/d
        touch d/{1..99}; new save /mnt/d; rm d/*; new save /mnt/d
        [ $(wc -l </run/blixard-files/deleted) = 33 ]
        boot; mkdir d; touch d/image; new restore /mnt/d; has d,
    ");
}

#[test]
fn as_root_links_are_restored_and_only_listed_ones_are_followed() {
    run(r"
        mkdir -p d /var/lib/app /var/lib/private/app/db; touch target secret /var/lib/private/app/db/key
        ln -s nowhere/x dangling; ln -s loop loop; ln -s hop chain; ln -s /mnt/target hop; ln -s ../secret d/link
        ln -s ../private/app/db /var/lib/app/db
        new save /mnt/dangling /mnt/loop /mnt/chain /mnt/d// /var/lib/app
        boot; new restore; has chain,d,d/link,dangling,hop,loop,target,
        [ -f /var/lib/app/db/key ]
    ");
}

#[test]
fn as_root_a_deletion_never_reaches_another_file() {
    run(r"
        mkdir -p d/sub d/$'x\n/mnt'; touch d/sub/key d/$'x\n/mnt/key'; new restore /mnt/d
        rm -r d/*; new save /mnt/d
        boot; mkdir d; touch key; ln -s /mnt d/sub; new restore /mnt/d; has d,key,
    ");
}

#[test]
fn as_root_names_may_have_spaces_dashes_backslashes_and_wildcards() {
    run(r#"
        set -- '/mnt/ a b ' /mnt/--help '/mnt/c\td' '/mnt/*'
        touch "$@" other; new save "$@"
        boot; new restore "$@"; has ' a b ,*,--help,c\td,'
        rm "$@"; new save "$@"
        boot; touch "$@" other; new restore "$@"; has other,
    "#);
}

#[test]
fn as_root_nothing_is_saved_until_a_restore_succeeds() {
    run(r"
        mkdir d; touch d/key; new save /mnt/d/key; cp /dev/vdz /dev/good
        boot; fails new save /mnt/d/key
        mkdir -p d/key/obstacle; fails new restore /mnt/d/key; fails new save /mnt/d/key; saves 1
        boot; printf x | dd of=/dev/vdz bs=1 seek=4110 conv=notrunc
        fails new restore /mnt/d/key; fails new save /mnt/d/key; saves 1
        cp /dev/good /dev/vdz; new restore /mnt/d/key; has d,d/key,
        new save /mnt/d/key; saves 2
    ");
}

#[test]
fn as_root_the_released_script_and_this_one_read_each_others_archives() {
    run(r"
        touch a b; released save /mnt/a /mnt/b
        boot; new restore /mnt/a /mnt/b; has a,b,
        rm a; new save /mnt/a /mnt/b
        boot; released restore; has b,
        new restore /mnt/a /mnt/b; rm b; new save /mnt/a /mnt/b
        boot; released restore; has ''
    ");
}
