//! The text of a runner's run program, from which the host learns what the runner's metadata does not say.
//!
//! A script has the shape that microvm.nix generates: any preparation, and then `exec HYPERVISOR ARGUMENTS`. The preparation
//! may have syntax that the tokeniser misreads, so the command is searched from the end, and the rest is read line by line.

pub mod boot_files;
pub mod qemu;
mod volumes;

use std::collections::BTreeSet;
use std::mem::replace;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use super::read_text;
use super::tokeniser::{MAX_TOKENS, SimpleCommand, Syntax, possible_commands, readable, tokenise};

/// Each value gets a copy of its option, so a longer option is cut.
const MAX_OPTION_BYTES: usize = 64;

pub struct Script {
    text: String,
    /// The offset of the `exec` that starts the hypervisor, or the end of the text if there is none.
    command_at: usize,
}

impl Script {
    pub(super) fn new(text: String) -> Self {
        let last_line = last_line_at(&text);
        let command_at = if text[last_line..].trim_start().starts_with("exec ") {
            last_line
        } else {
            let mut candidates = text.rmatch_indices("exec ").map(|(at, _)| at);
            candidates.find(|at| !text[..*at].ends_with(char::is_alphanumeric)).unwrap_or(text.len())
        };
        Self { text, command_at }
    }

    /// Returns the text before the hypervisor's command.
    fn preparation(&self) -> &str {
        &self.text[..self.command_at]
    }

    /// Returns the hypervisor's command, and any text after it.
    pub(super) fn command(&self) -> &str {
        &self.text[self.command_at..]
    }

    /// Returns the commands that the script may run. A quote that is misread affects only its own line.
    pub(super) fn commands(&self) -> impl Iterator<Item = SimpleCommand> {
        let mut previous = ' ';
        let lines = self.text.split(move |letter| replace(&mut previous, letter) != '\\' && letter == '\n');
        lines.flat_map(possible_commands)
    }

    /// Returns the word after each `option` in the script. A variable may hold both.
    pub(super) fn values_of(&self, option: &str) -> impl Iterator<Item = String> {
        let mut follows_option = false;
        let words = self.commands().flat_map(|command| command.words);
        words.filter(move |word| replace(&mut follows_option, word.contains(option))).map(|word| readable(&word))
    }

    /// Returns the words of the hypervisor's command, and then those of each command that may compute further ones.
    fn argument_lists(&self) -> Vec<Vec<String>> {
        let Syntax { commands, computations, .. } = tokenise(self.command());
        let inner = computations.iter().flat_map(|text| possible_commands(text.trim_start_matches('$')));
        let lists = commands.into_iter().chain(inner).take(MAX_TOKENS);
        lists.map(|command| command.words.iter().map(|word| readable(word)).collect()).collect()
    }

    /// Returns the values in the hypervisor's command, each with the option that precedes it.
    pub(super) fn option_values(&self) -> Vec<(String, String)> {
        let mut values = Vec::new();
        for list in self.argument_lists() {
            let mut option = "";
            for word in list.iter().filter(|word| !word.is_empty() && !word.starts_with('$')) {
                if word.starts_with('-') {
                    option = &word[..word.floor_char_boundary(MAX_OPTION_BYTES)];
                } else {
                    values.push((option.to_owned(), word.clone()));
                }
            }
        }
        values
    }

    /// Returns Firecracker's configuration file, which has its drives.
    pub(super) fn config_file(&self) -> Option<String> {
        // Each scan of the volumes calls this, and a search is far cheaper than tokenising.
        if !self.contains("--config-file") {
            return None;
        }
        let path = self.values_of("--config-file").find(|path| path.starts_with("/nix/store/"))?;
        read_text(Path::new(&path)).ok()
    }

    /// Returns the name of QEMU's monitor socket, if that is in the working directory.
    pub fn monitor_socket(&self) -> Option<String> {
        let address = self.values_of("-qmp").find(|address| address.starts_with("unix:"))?;
        address["unix:".len()..].split(',').next().filter(|socket| !socket.contains('/')).map(str::to_owned)
    }

    /// Returns whether the guest's memory comes from the host's pool of huge pages. Transparent huge pages do not.
    pub fn uses_huge_pages(&self) -> bool {
        let options = ["hugepages=on", "hugetlb=on", "--hugetlbfs", "/dev/hugepages"];
        options.iter().any(|option| self.contains(option))
            || self.config_file().is_some_and(|config| config.contains("\"huge_pages\""))
    }

    /// Returns the MAC addresses that the hypervisor gives to the guest.
    pub fn mac_addresses(&self) -> BTreeSet<String> {
        let text = format!("{} {}", self.command(), self.config_file().unwrap_or_default()).to_ascii_lowercase();
        let tokens = text.split(|letter: char| letter != ':' && !letter.is_ascii_hexdigit());
        tokens.filter(|token| token.split(':').map(str::len).eq([2; 6])).map(str::to_owned).collect()
    }

    /// Returns whether the hypervisor connects an interface by itself, as with user networking.
    pub fn has_own_network(&self) -> bool {
        self.option_values().iter().any(|(option, value)| match option.trim_start_matches('-') {
            "netdev" | "nic" => !matches!(value.split(',').next(), Some("tap" | "type=tap" | "none")),
            "net" | "n" => value.split(',').any(|part| matches!(part, "user" | "mode=user")),
            _ => false,
        })
    }

    /// Returns whether the hypervisor opens the guest's connections with sockets of its own.
    pub fn has_user_network(&self) -> bool {
        let is_user = |part: &str| matches!(part, "user" | "type=user" | "mode=user" | "passt" | "type=passt");
        self.option_values().iter().any(|(option, value)| {
            matches!(option.trim_start_matches('-'), "netdev" | "nic" | "net" | "n") && value.split(',').any(is_user)
        })
    }

    /// Returns the TCP addresses to which QEMU's user networking forwards connections of the guest.
    pub fn guest_forwards(&self) -> Vec<SocketAddr> {
        let values = self.option_values();
        let rules =
            values.iter().flat_map(|(_, value)| value.split(',')).filter_map(|part| part.strip_prefix("guestfwd="));
        rules.filter_map(forward_targets).flatten().collect()
    }

    /// Returns the TCP ports of the host that QEMU's user networking forwards to the guest.
    pub fn forwarded_ports(&self) -> Vec<u16> {
        let mut ports = Vec::new();
        // A rule is `hostfwd=[PROTOCOL]:[ADDRESS]:PORT-[ADDRESS]:PORT`.
        for rule in self.text.split("hostfwd=").skip(1).filter(|rule| !rule.starts_with("udp:")) {
            let on_host = rule.split('-').next().unwrap_or_default();
            ports.extend(on_host.rsplit(':').next().and_then(|port| port.parse::<u16>().ok()));
        }
        ports
    }

    /// Returns whether the text occurs anywhere in the script.
    pub fn contains(&self, text: &str) -> bool {
        self.text.contains(text)
    }
}

/// Returns the targets of a `guestfwd` rule. It is `GUEST-cmd:PROGRAM HOST PORT` from microvm.nix, or `GUEST-tcp:HOST:PORT`.
fn forward_targets(rule: &str) -> Option<Vec<SocketAddr>> {
    let (_, target) = rule.split_once('-')?;
    let (host, port) = if let Some(command) = target.strip_prefix("cmd:") {
        let (rest, port) = command.trim_end().rsplit_once(' ')?;
        (rest.rsplit_once(' ')?.1, port)
    } else {
        target.strip_prefix("tcp:")?.rsplit_once(':')?
    };
    let port = port.parse().ok()?;

    let ips: Vec<IpAddr> = match host.trim_matches(['[', ']']) {
        "" | "0.0.0.0" | "localhost" => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        ip => vec![ip.parse().ok()?],
    };
    Some(ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
}

/// Returns the offset of the last line that is neither blank nor a continuation.
fn last_line_at(text: &str) -> usize {
    let mut breaks = text.trim_end().rmatch_indices('\n').map(|(at, _)| at);
    breaks.find(|at| !text[..*at].ends_with('\\')).map_or(0, |at| at + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hypervisors_command_is_the_last_exec() {
        for (text, expected) in [
            ("exec 3>&1\nexec qemu \\\n -append 'a exec b'\n\n", "exec qemu \\\n -append 'a exec b'\n\n"),
            ("if true; then exec qemu -o noexec ; fi", "exec qemu -o noexec ; fi"),
            ("qemu -m 1G", ""),
        ] {
            assert_eq!(Script::new(text.to_owned()).command(), expected);
        }
    }

    #[test]
    fn values_lose_their_quotes_and_keep_their_option() {
        let script = Script::new("exec ch --disk 'path=a b' \\\n \"path=c\" ${extra:-} # --disk d\n".to_owned());
        let values: Vec<_> = script.option_values().into_iter().filter(|(option, _)| option == "--disk").collect();
        assert_eq!(values.iter().map(|(_, value)| value).collect::<Vec<_>>(), ["path=a b", "path=c"]);
    }

    #[test]
    fn options_within_a_substitution_count_and_its_other_words_are_no_values() {
        let script = Script::new("exec qemu --disk a $(cat b) $(echo \"-netdev user\")".to_owned());
        assert!(script.has_user_network());
        assert_eq!(script.option_values().iter().filter(|(option, _)| option == "--disk").count(), 1);
    }

    #[test]
    fn interfaces_are_found_in_the_options_of_each_hypervisor() {
        for (options, is_own) in [
            ("-netdev 'tap,id=a,ifname=a' -device 'virtio-net-pci,netdev=a,mac=02:00:00:00:00:0A'", false),
            ("-netdev 'user,id=a' -device 'virtio-net-pci,mac=02:00:00:00:00:0a' -device host=0000:01:00.0", true),
            ("--net 'mac=02:00:00:00:00:0a,tap=user'", false),
            ("-n mode=user,tapif=a,guest_mac=02:00:00:00:00:0a", true),
        ] {
            let script = Script::new(format!("exec hypervisor {options}"));
            assert_eq!(
                (script.mac_addresses(), script.has_own_network()),
                (["02:00:00:00:00:0a".to_owned()].into(), is_own)
            );
        }
    }

    #[test]
    fn user_networking_is_distinguished_from_other_interfaces_without_a_tap() {
        let has = |options: &str| Script::new(format!("exec hypervisor {options}")).has_user_network();
        assert_eq!(["-netdev 'user,id=a'", "-nic id=a,type=user", "-n mode=user,tapif=a"].map(has), [true; 3]);
        assert_eq!(["-netdev socket,connect=127.0.0.1:1", "--net tap=user", "-name user"].map(has), [false; 3]);
    }

    #[test]
    fn only_a_forward_from_the_guest_to_an_address_has_a_target() {
        for (rule, expected) in [
            ("guestfwd=tcp:10.0.2.10:80-cmd:/nix/store/a-netcat/bin/nc 127.0.0.1 8080", "127.0.0.1:8080"),
            ("guestfwd=tcp:10.0.2.10:80-cmd:/bin/nc localhost 81", "127.0.0.1:81 [::1]:81"),
            ("guestfwd=tcp:10.0.2.10:80-tcp:[::1]:82", "[::1]:82"),
            ("guestfwd=tcp:10.0.2.10:80-cmd:/bin/nc db.example.com 5432", ""),
            ("guestfwd=tcp:10.0.2.10:80-cmd:/bin/nc 127.0.0.1 99999", ""),
            ("hostfwd=tcp:127.0.0.1:8080-:80", ""),
        ] {
            let targets = Script::new(format!("exec qemu -netdev 'user,id=a,{rule},'")).guest_forwards();
            assert_eq!(targets.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "), expected, "{rule}");
        }
    }

    #[test]
    fn the_monitor_socket_is_found_on_any_line() {
        let socket = |text: &str| Script::new(text.to_owned()).monitor_socket();
        assert_eq!(socket("# it's here\nexec qemu -qmp \\\n 'unix:a.sock,server'").as_deref(), Some("a.sock"));
        assert_eq!(socket("ARGS=\"-qmp unix:db.sock,server\"\nqemu $ARGS").as_deref(), Some("db.sock"));
        assert_eq!(
            socket("cat <<END\nit's\nEND\nexec qemu 'c d' '-qmp' \\\n 'unix:a b,server'").as_deref(),
            Some("a b")
        );
        assert_eq!(socket("# no -qmp\nexec qemu -vnc unix:vnc.sock"), None);
        assert_eq!(["exec qemu -qmp unix:/run/a", "exec qemu -qmp tcp::1", ""].map(socket), [None, None, None]);
    }
}
