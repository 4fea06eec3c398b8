//! Build script: compiles the GPU emulator with the system's C compiler. The GPU binaries are checked in; `make
//! kernels` generates them.

fn main() {
    let build = |lanes: &str| {
        let mut build = cc::Build::new();
        build.opt_level(2).define("LANES", lanes).flags(["-ffp-contract=off", "-fno-strict-aliasing"]);
        // Fibers cannot have shadow stacks.
        build.flag_if_supported("-fcf-protection=none");
        build
    };

    let kernels = ["32", "64"].into_iter().flat_map(|lanes| {
        let folder = format!("{}/{lanes}", std::env::var("OUT_DIR").unwrap_or_default());
        let count = format!("emulated_barriers_{lanes}");
        build(lanes)
            .define("BARRIER_COUNT", &*count)
            .out_dir(folder)
            .file("kernels/kernels.c")
            .compile_intermediates()
    });

    // Kernels register themselves, so nothing refers to them.
    let mut all = build("32");
    all.objects(kernels)
        .files(["emulator/threads.c", "emulator/driver.c"])
        .link_lib_modifier("+whole-archive");
    all.compile("emulator");
    println!("cargo::rerun-if-changed=kernels\ncargo::rerun-if-changed=emulator");
}
