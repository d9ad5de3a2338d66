//! The constants of the [NBD protocol](https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md), for the client
//! of backups, the server of test copies and the server of the relay.

/// A server's greeting: two magic numbers, and `NBD_FLAG_FIXED_NEWSTYLE | NBD_FLAG_NO_ZEROES`.
pub const GREETING: &[u8] = b"NBDMAGICIHAVEOPT\0\x03";
/// The start of every greeting, whatever its flags.
pub const GREETING_MAGIC: &[u8] = b"NBDMAGICIHAVEOPT";
pub const OPTION_MAGIC: &[u8] = b"IHAVEOPT";
pub const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
pub const REQUEST_MAGIC: u32 = 0x2560_9513;
pub const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;

pub const OPTION_EXPORT_NAME: u32 = 1;
pub const OPTION_GO: u32 = 7;
pub const OPTION_STRUCTURED_REPLY: u32 = 8;
pub const OPTION_SET_META_CONTEXT: u32 = 10;

pub const REPLY_ACK: u32 = 1;
pub const REPLY_INFO: u32 = 3;
pub const REPLY_META_CONTEXT: u32 = 4;
pub const REPLY_UNSUPPORTED: u32 = 1 << 31 | 1;

pub const INFO_EXPORT: u16 = 0;
pub const INFO_BLOCK_SIZE: u16 = 3;

pub const COMMAND_READ: u16 = 0;
pub const COMMAND_WRITE: u16 = 1;
pub const COMMAND_DISCONNECT: u16 = 2;
pub const COMMAND_TRIM: u16 = 4;
pub const COMMAND_WRITE_ZEROES: u16 = 6;

/// Returns the `N` bytes at offset `at` of a message.
pub fn field<const N: usize>(message: &[u8], at: usize) -> [u8; N] {
    *message[at..].first_chunk().expect("the field is in the message")
}
