#![no_main]

use blixard_testkit::fuzz::driver;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    driver::run(bytes);
});
