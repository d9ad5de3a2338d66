#![no_main]

use blixard_testkit::fuzz::decode;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    decode::entries(bytes);
    decode::manifest(bytes);
});
