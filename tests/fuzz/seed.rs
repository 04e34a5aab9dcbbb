//! Writes the seeds (the initial inputs) of the fuzz targets into `corpus/`.

#[cfg(feature = "cluster")]
mod seeds;

// Link this crate, because it defines the functions that the coverage instrumentation calls.
use libfuzzer_sys as _;

fn main() {
    let mut count = 0;
    let mut write = |target: &str, parts: &[&[u8]]| {
        count += 1;
        std::fs::create_dir_all(format!("corpus/{target}")).expect("a directory");
        std::fs::write(format!("corpus/{target}/seed-{count}"), parts.concat()).expect("a file");
    };
    skiff_fuzz::seeds(&mut write);
    #[cfg(feature = "gateway")]
    for sample in skiff_gateway_dataplane::fuzzing::HOP_SAMPLES {
        write("hop", &[&[0, 1, 2, 7, 30], sample.as_bytes()]);
    }
    #[cfg(feature = "cluster")]
    seeds::for_each_seed(&mut write);
}
