#![no_main]

use blixard_testkit::fuzz::script;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    script::run(bytes);
});
