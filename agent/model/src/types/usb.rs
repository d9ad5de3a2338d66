//! USB devices that a VM requires.

use std::fmt;

/// A string descriptor has at most this many characters.
const MAX_SERIAL_BYTES: usize = 126;
const MAX_SERIALS: usize = 32;

/// Any one of some interchangeable USB devices: `10c4:ea60`, or `10c4:ea60:0001,0002` with serial numbers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct UsbSelector(String);

impl UsbSelector {
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, ':');
        let is_valid = is_id(parts.next()?)
            && is_id(parts.next()?)
            && parts.all(|serials| serials.split(',').count() <= MAX_SERIALS && serials.split(',').all(is_serial));
        is_valid.then(|| Self(text.to_owned()))
    }

    /// Returns whether this selects the device with these attributes, in the format of sysfs.
    pub fn matches(&self, vendor: &str, product: &str, serial: &str) -> bool {
        let mut parts = self.0.splitn(3, ':');
        parts.next() == Some(vendor)
            && parts.next() == Some(product)
            && parts.all(|serials| serials.split(',').any(|wanted| wanted == serial))
    }
}

fn is_id(text: &str) -> bool {
    text.len() == 4 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_serial(text: &str) -> bool {
    (1..=MAX_SERIAL_BYTES).contains(&text.len()) && text.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic())
}

impl fmt::Display for UsbSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
