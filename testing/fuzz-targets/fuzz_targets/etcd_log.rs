#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    lograft_etcd_files::fuzzing::etcd_log(bytes);
});
