//! The QEMU command of a runner's script: whether it can migrate, and its variants with further arguments.
//!
//! A runner has no way to take further arguments, and adding one would restart every VM. So the launcher runs the script's
//! text with the arguments inserted. That requires the shape that microvm.nix generates, which ends with
//! `exec [-a NAME] …/qemu-system-ARCH ARGUMENTS`.

use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;

use blixard_model::migration::{Blocker, Mobility};

use super::{Script, last_line_at};
use crate::runner::tokeniser::tokenise;
use crate::runner::{GUEST_AGENT_SOCKET, Runner, SCRATCH};

/// The oldest major version of QEMU whose write-blocking mirror and migration have been verified.
pub const MIN_QEMU_VERSION: u64 = 10;
const PROGRAM_PREFIX: &str = "qemu-system-";
/// `-S` keeps the guest paused after it has arrived.
const INCOMING_ARGUMENTS: &str = " -S -incoming defer";
const PAUSED_ARGUMENTS: &str = " -S";
/// By default, QEMU pauses the guest only for `ENOSPC`, and fails a write that exceeds a quota or hits a passing fault.
const PAUSING_ARGUMENTS: &str = " -global virtio-blk-device.werror=stop";
/// Tells the script, and so `microvm.preStart`, that the guest is already running elsewhere.
const INCOMING_VARIABLE: &str = "BLIXARD_INCOMING";
/// The text becomes one argument, which the kernel limits to 128 KiB.
const MAX_BYTES: usize = 100 << 10;

/// The properties of a chipset that withdraw suspend and hibernation.
pub const SLEEP_PROPERTIES: [&str; 2] = ["disable_s3", "disable_s4"];

/// How a launcher must start a hypervisor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartMode {
    Running,
    /// The relay resumes the guest once its mirrors are attached.
    Paused,
}

impl Runner {
    /// Returns the run program, if it ends by executing QEMU.
    pub fn qemu_script(&self) -> Option<QemuScript> {
        QemuScript::parse(self.script(), self.run_program())
    }

    /// Returns whether the guest can migrate, or `None` if the runner does not declare QEMU.
    pub fn mobility(&self) -> Option<Mobility> {
        if !self.uses_hypervisor("qemu") {
            return None;
        }
        if !self.usb_devices().is_empty() {
            return Some(Mobility::Blocked(Blocker::Passthrough));
        }
        let shares_store = self.store_share_daemon().is_some();
        Some(self.qemu_script().map_or(Mobility::Blocked(Blocker::Script), |script| script.mobility(shares_store)))
    }

    /// Returns the `MemoryMax` of a VM's unit in MiB: its declared limit, and what QEMU needs to mirror and migrate the guest.
    ///
    /// A mirror copies each write that is in flight, and those can be all of the guest's memory. Shared memory and the bitmaps
    /// of a migration take less than 1/256 of it.
    pub fn memory_max_mib(&self, limit_mib: u64) -> u64 {
        limit_mib.saturating_add(self.qemu_script().map_or(0, |script| script.headroom_mib(limit_mib)))
    }
}

pub struct QemuScript {
    pub(super) script: Script,
    path: PathBuf,
    /// Where QEMU's path is in the text.
    program: Range<usize>,
    pub(super) arguments: Vec<String>,
}

impl QemuScript {
    fn parse(script: Script, path: PathBuf) -> Option<Self> {
        let text = &script.text;
        // The text is executed, so it must be exactly that of the file.
        let is_exact = !text.contains(char::REPLACEMENT_CHARACTER);
        if !text.starts_with("#!") || !is_exact || text.len() > MAX_BYTES || script.command_at != last_line_at(text) {
            return None;
        }
        let command = tokenise(script.command()).commands.into_iter().next()?;
        let program = script.command_at + command.program_span.start..script.command_at + command.program_span.end;
        if !command.name().starts_with(PROGRAM_PREFIX) || !text[program.end..].starts_with(char::is_whitespace) {
            return None;
        }
        let arguments = script.argument_lists().into_iter().flatten().skip(1).collect();
        Some(Self { script, path, program, arguments })
    }

    /// Returns the path of QEMU, as it is written.
    pub fn program(&self) -> &str {
        &self.script.text[self.program.clone()]
    }

    /// Returns QEMU's major and minor version, if the name of its store path ends with a version.
    pub fn version(&self) -> Option<(u64, u64)> {
        let (package, _) = self.program().rsplit_once("/bin/")?;
        let mut numbers = package.rsplit_once('-')?.1.split('.');
        Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().unwrap_or(0)))
    }

    fn mobility(&self, shares_store: bool) -> Mobility {
        let arguments = &self.arguments;
        let count = |prefix: &str| arguments.iter().filter(|argument| argument.starts_with(prefix)).count();
        let scratch = format!("file={SCRATCH}/");
        let blockers = [
            (count("virtio-9p") + count("-virtfs") > 0, Blocker::NinePShare),
            (count("vhost-user-fs") > usize::from(shares_store), Blocker::HostShare),
            (count("vfio-") + count("usb-host") > 0, Blocker::Passthrough),
            (arguments.iter().any(|argument| argument.contains(&scratch)), Blocker::ScratchVolume),
            (count("-incoming") > 0 || count("-qmp") == 0, Blocker::Script),
            (self.version().is_some_and(|(major, _)| major < MIN_QEMU_VERSION), Blocker::OldQemu),
        ];
        // QEMU uses the last one.
        let cpu =
            arguments.array_windows().rfind(|[option, _]| option == "-cpu").and_then(|[_, cpu]| cpu.split(',').next());
        match (blockers.into_iter().find(|(is_found, _)| *is_found), cpu) {
            (Some((_, blocker)), _) => Mobility::Blocked(blocker),
            (None, Some("host" | "max")) => Mobility::HostCpu,
            (None, _) => Mobility::NamedCpu,
        }
    }

    /// Returns the command that runs the script so that QEMU waits for a guest. The shell commands
    /// in `prelude` run immediately before QEMU.
    pub fn incoming(&self, prelude: &str) -> Command {
        let pausing = if self.lacks_error_policy() { PAUSING_ARGUMENTS } else { "" };
        let mut shell = self.with_arguments(prelude, &[INCOMING_ARGUMENTS, pausing].concat());
        shell.env(INCOMING_VARIABLE, "1");
        shell
    }

    /// Returns the command that runs the script in this `mode`, so that a failed write pauses the guest, and so that
    /// a guest from a disk image cannot sleep. Returns `None` if the script should run as it is.
    pub fn booting(&self, mode: StartMode) -> Option<Command> {
        let paused = if mode == StartMode::Paused { PAUSED_ARGUMENTS } else { "" };
        let pausing = if self.lacks_error_policy() { PAUSING_ARGUMENTS } else { "" };
        let mut arguments = [paused, pausing].concat();
        if let Some(chipset) = self.sleepless_chipset() {
            arguments.extend(SLEEP_PROPERTIES.map(|property| format!(" -global {chipset}.{property}=1")));
        }
        (self.runs_as_text() && !arguments.is_empty()).then(|| self.with_arguments("", &arguments))
    }

    /// Returns the command that runs the script so that it executes the shell command `wrapper`, with QEMU and its
    /// arguments appended. Returns `None` if the script must run as it is.
    pub fn through(&self, wrapper: &str) -> Option<Command> {
        let Script { text, command_at } = &self.script;
        let qemu = &text[self.program.start..];
        self.runs_as_text().then(|| self.with_text(&format!("{}exec {wrapper} {qemu}", &text[..*command_at])))
    }

    /// Returns QEMU's arguments as far as they show without running the script: variables are not expanded.
    pub fn literal_arguments(&self) -> &[String] {
        &self.arguments
    }

    /// Returns the device with the [`SLEEP_PROPERTIES`] of a guest from a disk image, unless the runner sets them itself.
    pub fn sleepless_chipset(&self) -> Option<&'static str> {
        if !self.script.contains(GUEST_AGENT_SOCKET) || SLEEP_PROPERTIES.iter().any(|own| self.script.contains(own)) {
            return None;
        }
        let mut machines =
            self.arguments.iter().rev().filter_map(|argument| argument.strip_prefix("pc-")?.split_once('-'));
        machines.find_map(|(family, _)| match family {
            "q35" => Some("ICH9-LPC"),
            "i440fx" => Some("PIIX4_PM"),
            _ => None,
        })
    }

    /// Returns whether the guest can start paused, with a monitor through which the relay can resume it.
    pub fn can_start_paused(&self) -> bool {
        let arguments = &self.arguments;
        let monitor = arguments.array_windows().find(|[option, _]| option == "-qmp").map(|[_, address]| address);
        let is_server = |option| matches!(option, "server" | "server=on");
        let listens = monitor.is_some_and(|monitor| monitor.starts_with("unix:") && monitor.split(',').any(is_server));
        self.runs_as_text() && listens && !arguments.iter().any(|argument| argument == "-S")
    }

    fn runs_as_text(&self) -> bool {
        // That variable is not set for a script that is passed as text.
        !self.script.contains("BASH_SOURCE")
    }

    fn lacks_error_policy(&self) -> bool {
        self.arguments.iter().any(|argument| argument.contains("virtio-blk"))
            && !self.script.contains("werror")
            && self.has_writable_disk()
    }

    fn has_writable_disk(&self) -> bool {
        has_writable_disk(&self.arguments.iter().map(String::as_str).collect::<Vec<_>>())
    }

    fn headroom_mib(&self, limit_mib: u64) -> u64 {
        let for_mirrors = if self.has_writable_disk() { limit_mib } else { 0 };
        for_mirrors.saturating_add(limit_mib / 256)
    }

    fn with_arguments(&self, prelude: &str, arguments: &str) -> Command {
        let Script { text, command_at } = &self.script;
        let (head, tail) = text.split_at(self.program.end);
        self.with_text(&[&head[..*command_at], prelude, &head[*command_at..], arguments, tail].concat())
    }

    /// Returns the command that runs `text` in place of the script.
    fn with_text(&self, text: &str) -> Command {
        let line = self.script.text["#!".len()..].lines().next().unwrap_or_default().trim();
        // As for the kernel, the rest of the line is a single argument.
        let (interpreter, option) = line.split_once(' ').map_or((line, None), |(one, rest)| (one, Some(rest.trim())));
        let mut shell = Command::new(interpreter);
        shell.args(option).arg("-c").arg(text).arg(&self.path);
        shell
    }
}

/// Returns whether a command line of QEMU declares a disk that the guest can write.
pub fn has_writable_disk(arguments: &[&str]) -> bool {
    let is_read_only = |option: &str| matches!(option, "read-only=on" | "readonly=on" | "media=cdrom");
    arguments.windows(2).any(|pair| match pair[0] {
        "-drive" | "-blockdev" => !pair[1].split(',').any(is_read_only),
        flag => matches!(flag, "-hda" | "-hdb" | "-hdc" | "-hdd"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: String) -> Option<QemuScript> {
        QemuScript::parse(Script::new(text), "/run".into())
    }

    fn mobility(arguments: &str, shares_store: bool) -> Mobility {
        let text = format!(
            "#!/bin/bash\nset -eou pipefail\n\nexec -a \"microvm@web\" /nix/store/a-qemu/bin/qemu-system-x86_64 -name web \
             -qmp unix:web.sock,server,nowait {arguments} ${{runtime_args:-}} \"$@\"\n\n"
        );
        parse(text).unwrap().mobility(shares_store)
    }

    #[test]
    fn the_arguments_decide_whether_a_guest_can_migrate() {
        let store = "-device 'vhost-user-fs-pci,chardev=fs0,tag=ro-store'";
        for (arguments, shares_store, expected) in [
            ("-cpu host,+x2apic,-sgx", false, Mobility::HostCpu),
            ("-cpu 'host,+x2apic' -cpu qemu64,+sse4.2", false, Mobility::NamedCpu),
            (store, true, Mobility::NamedCpu),
            (store, false, Mobility::Blocked(Blocker::HostShare)),
            (&format!("{store} {store}"), true, Mobility::Blocked(Blocker::HostShare)),
            ("-device 'virtio-9p-pci,fsdev=fs0'", false, Mobility::Blocked(Blocker::NinePShare)),
            ("-device vfio-pci,host=0000:01:00.0", false, Mobility::Blocked(Blocker::Passthrough)),
            ("$(echo \"-device vfio-pci\")", false, Mobility::Blocked(Blocker::Passthrough)),
            ("-drive 'id=vda,file=.scratch/a.img'", false, Mobility::Blocked(Blocker::ScratchVolume)),
            ("-append 'quiet vfio-pci.ids=1' # -device usb-host", false, Mobility::NamedCpu),
            ("-incoming fd:9", false, Mobility::Blocked(Blocker::Script)),
        ] {
            assert_eq!(mobility(arguments, shares_store), expected, "{arguments}");
        }
    }

    #[test]
    fn the_memory_limit_has_room_for_a_migration_and_for_the_mirror_of_a_writable_disk() {
        let headroom = |drive: &str| {
            let script = parse(format!("#!/bin/sh\nexec qemu-system-x86_64 -drive '{drive}'\n"));
            script.unwrap().headroom_mib(65_536)
        };
        assert_eq!(["file=a.img,read-only=on", "file=a.img"].map(headroom), [256, 65_792]);
    }

    #[test]
    fn a_failed_write_pauses_a_guest_unless_its_runner_has_chosen_otherwise() {
        let pauses = |drive: &str| {
            let text = format!("#!/bin/sh\nexec qemu-system-x86_64 -drive '{drive}' -device virtio-blk-pci,drive=a\n");
            let script = parse(text).unwrap();
            let is_set = |shell: Command| shell.get_args().any(|text| text.to_str().unwrap().contains("werror=stop"));
            [script.booting(StartMode::Running).is_some_and(is_set), is_set(script.incoming(""))]
        };
        assert_eq!(pauses("id=a,file=a.img,read-only=off"), [true; 2]);
        assert_eq!(["id=a,file=a.img,read-only=on", "id=a,file=a.img,werror=report"].map(pauses), [[false; 2]; 2]);
    }

    #[test]
    fn only_a_booting_guest_from_a_disk_image_loses_its_sleep_states() {
        for (arguments, expected) in [
            ("-machine pc-q35-10.0 blixard-guest-agent.sock", Some("ICH9-LPC.disable_s3=1")),
            ("-machine 'pc-i440fx-9.0' blixard-guest-agent.sock", Some("PIIX4_PM.disable_s4=1")),
            ("-machine pc-q35-10.0 blixard-guest-agent.sock -global ICH9-LPC.disable_s3=0", None),
            ("-machine pc-q35-10.0", None),
        ] {
            let script = parse(format!("#!/bin/sh\nexec qemu-system-x86_64 {arguments}\n")).unwrap();
            let booting = format!("{:?}", script.booting(StartMode::Running));
            assert!(booting.contains(expected.unwrap_or("None")), "{booting}");
            assert!(!format!("{:?}", script.incoming("")).contains("=1"));
        }
    }

    #[test]
    fn a_guest_starts_paused_only_if_the_relay_can_resume_it() {
        let can_start_paused = |arguments: &str| {
            parse(format!("#!/bin/sh\nexec qemu-system-x86_64 {arguments}\n")).unwrap().can_start_paused()
        };
        assert!(can_start_paused("-qmp 'unix:db.sock,server,nowait'"));
        for arguments in [
            "-m 1G",
            "-qmp tcp::4444,server",
            "-qmp unix:a",
            "-qmp unix:a,server -S",
            "-qmp unix:a,server -kernel $BASH_SOURCE",
        ] {
            assert!(!can_start_paused(arguments), "{arguments}");
        }
    }

    #[test]
    fn an_old_qemu_is_recognised_by_its_store_path() {
        let of = |package: &str| {
            let text = format!("#!/bin/sh\nexec -a vm-1.0 /nix/store/{package}/bin/qemu-system-x86_64 -qmp x\n");
            parse(text).unwrap().mobility(false)
        };
        assert_eq!(of("a-qemu-for-vm-tests-9.2.4"), Mobility::Blocked(Blocker::OldQemu));
        assert_eq!(["a-qemu-10.1.2", "a-qemu"].map(of), [Mobility::NamedCpu; 2]);
    }

    #[test]
    fn a_script_that_does_not_end_by_executing_qemu_is_not_used() {
        for text in [
            "exec qemu-system-x86_64 -qmp x",
            "#!/bin/sh\nqemu-system-x86_64 -qmp x\n",
            "#!/bin/sh\nexec qemu-system-x86_64 -qmp x\necho done\n",
            "#!/bin/sh\nexec numactl qemu-system-x86_64 -qmp x\n",
            "#!/bin/sh\nexec /qemu-system-x/wrapper -qmp x\n",
            "#!/bin/sh\nfalse && \\\nexec qemu-system-x86_64 -qmp x\n",
            "#!/bin/sh\nexec qemu-system-x86_64",
            "#!",
        ] {
            assert!(parse(text.to_owned()).is_none(), "{text:?}");
        }
    }

    #[test]
    fn any_script_is_either_refused_or_kept_whole() {
        const PARTS: [&str; 12] = [
            "exec ",
            "-a ",
            "/bin/qemu-system-é",
            "qemu-system-x ",
            "\n",
            "\\\n",
            "'",
            "\u{a0}",
            "\r",
            "-cpu ",
            "-9.",
            "#",
        ];
        let mut random = fastrand::Rng::with_seed(1);
        let mut accepted = 0;
        for _ in 0..20_000 {
            let parts = (0..random.u8(..8)).filter_map(|_| random.choice(PARTS));
            let text: String = ["#!/bin/sh\nexec "].into_iter().chain(parts).collect();
            let Some(script) = parse(text.clone()) else { continue };
            assert_eq!(script.mobility(false), Mobility::Blocked(Blocker::Script), "it has no monitor");
            let command = script.incoming("");
            let changed = command.get_args().nth(1).unwrap().to_str().unwrap();
            assert_eq!(changed.replace(INCOMING_ARGUMENTS, ""), text);
            accepted += 1;
        }
        assert!(accepted > 500, "{accepted}");
    }

    #[test]
    fn the_incoming_command_runs_the_script_and_the_prelude_and_pauses_qemu() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("qemu-system-x86_64");
        // If this process wrote the file, a fork in another test could keep it open, and executing it would fail.
        let install = r#"printf '#!/bin/sh\necho "$@"\n' > "$0" && chmod +x "$0""#;
        assert!(Command::new("sh").args(["-c", install]).arg(&program).status().unwrap().success());
        let text = format!("#!/bin/sh -e\necho $0\nexec '{}' \\\n  -name 'a b' # a comment\n", program.display());
        let output = parse(text).unwrap().incoming("echo prelude\n").output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), "/run\nprelude\n-S -incoming defer -name a b\n");
    }

    #[test]
    fn only_a_writable_disk_is_watched() {
        let store = "qemu -drive id=store,format=raw,read-only=on,file=/nix/store/a -qmp unix:a";
        for (more, expected) in [
            ("", false),
            ("-drive file=a.iso,media=cdrom", false),
            ("-drive id=vdb,file=data.img,read-only=off", true),
            ("-drive file=data.img", true),
            ("-hda data.img", true),
        ] {
            let line = format!("{store} {more}");
            assert_eq!(has_writable_disk(&line.split(' ').collect::<Vec<_>>()), expected, "{more}");
        }
    }
}
