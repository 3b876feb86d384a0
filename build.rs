//! Generates the types of persisted data and of the messages between nodes, without `protoc`, chooses RocksDB's
//! library, gives it its fast checksums and its C++ library, and gives the program its check of the processor.

use std::env;
use std::error::Error;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

fn main() -> Result<(), Box<dyn Error>> {
    generate_messages()?;
    compile_fast_checksums()?;
    link_processor_check()?;
    match choose_rocksdb()? {
        // It loads its own libstdc++. Parts of another version in the program would replace some of those functions.
        RocksDb::OfCondaForge => Ok(()),
        RocksDb::Ours => link_libstdcxx_statically(),
    }
}

enum RocksDb {
    OfCondaForge,
    Ours,
}

/// `scripts/rocksdb --development` may have installed a shared library, and left `ROCKSDB_LIB_DIR` empty. A release
/// build with that library would start on no other machine, and its figures would not be those of our own build. So
/// it has the script fill that folder now, which makes `cargo install --path .` right after `make dev` too.
fn choose_rocksdb() -> Result<RocksDb, Box<dyn Error>> {
    println!("cargo:rerun-if-env-changed=HOLDFAST_DEVELOPMENT_ROCKSDB");
    let Ok(folder) = env::var("HOLDFAST_DEVELOPMENT_ROCKSDB") else { return Ok(RocksDb::Ours) };
    if env::var("PROFILE")? != "release" {
        println!("cargo:rustc-link-search=native={folder}");
        return Ok(RocksDb::OfCondaForge);
    }
    if !Command::new(PathBuf::from(env::var("CARGO_MANIFEST_DIR")?).join("scripts/rocksdb")).status()?.success() {
        return Err("scripts/rocksdb could not compile RocksDB for a release build: see its output above".into());
    }
    Ok(RocksDb::Ours)
}

fn generate_messages() -> Result<(), Box<dyn Error>> {
    let root = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?).join("proto");
    let log = "log/v1/log.proto";
    let peer = "internal/v1/peer.proto";
    for file in [
        log,
        "log/v1/common.proto",
        "log/v1/home.proto",
        "log/v1/protection.proto",
        "log/v1/registration.proto",
        "log/v1/runs.proto",
        "log/v1/traffic.proto",
        peer,
        "holdfast/v1/admin.proto",
        "holdfast/v1/reservations.proto",
    ] {
        println!("cargo:rerun-if-changed={}", root.join(file).display());
    }
    prost_build::Config::new().bytes(["."]).compile_fds(protox::compile([log], [&root])?)?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .extern_path(".holdfast.log.v1", "crate::storage::codec::pb")
        .extern_path(".holdfast.v1", "holdfast_client::proto::v1")
        .compile_fds(protox::compile([peer], [&root])?)?;
    Ok(())
}

/// RocksDB uses the CRC32C instructions of x86 only if it is compiled with them. `.cargo/config.toml` enables them, but
/// `cargo install --git` ignores that file, and `RUSTFLAGS` overrides it. Then the one file that needs them is compiled
/// again. The linker sees this copy first, and never loads the other one from RocksDB's archive.
fn compile_fast_checksums() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
    let features = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    let has_instructions = ["sse4.2", "pclmulqdq"].iter().all(|wanted| features.split(',').any(|has| has == *wanted));
    let is_prebuilt = env::var_os("ROCKSDB_LIB_DIR").is_some();
    if env::var("CARGO_CFG_TARGET_ARCH")? != "x86_64" || has_instructions || is_prebuilt {
        return Ok(());
    }
    let rocksdb = PathBuf::from(env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?).join("rocksdb");
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        .includes([rocksdb.join("include"), rocksdb.clone()])
        .define("NDEBUG", None)
        .define("ROCKSDB_PLATFORM_POSIX", None)
        .flags(["-include", "cstdint", "-msse4.2", "-mpclmul"])
        .warnings(false)
        .file(rocksdb.join("util/crc32c.cc"))
        .link_lib_modifier("+whole-archive")
        .try_compile("rocksdb_fast_crc32c")?;
    Ok(())
}

/// Lets the program name the instructions that a processor lacks, where it would otherwise end with SIGILL.
fn link_processor_check() -> Result<(), Box<dyn Error>> {
    const SOURCE: &str = "src/processor_check.c";

    if env::var("CARGO_CFG_TARGET_ARCH")? != "x86_64" {
        return Ok(());
    }
    println!("cargo:rerun-if-changed={SOURCE}");
    // RocksDB's checksums use the last two in every build.
    let features = format!("\",{},sse4.2,pclmulqdq,\"", env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default());
    let mut build = cc::Build::new();
    build.file(SOURCE).define("BUILT_FOR", features.as_str()).inherit_rustflags(false).flag("-march=x86-64");
    for object in build.try_compile_intermediates()? {
        println!("cargo:rustc-link-arg-bins={}", object.display());
    }
    Ok(())
}

/// Lets the program run on systems with an older libstdc++ than that of this machine. Without `libstdc++.a` it uses the
/// shared library, and `scripts/dist` refuses it.
fn link_libstdcxx_statically() -> Result<(), Box<dyn Error>> {
    // `std::random_device` calls this function, which glibc has only from 2.36 on.
    const ARC4RANDOM: &str = r#"
        #include <stdint.h>
        #include <stdlib.h>
        #include <unistd.h>
        __attribute__((visibility("hidden"))) uint32_t __wrap_arc4random(void) {
            uint32_t value;
            if (getentropy(&value, sizeof value) != 0) abort();
            return value;
        }"#;

    if !env::var("TARGET")?.ends_with("-linux-gnu") {
        return Ok(());
    }
    let mut compiler = cc::Build::new().cpp(true).try_get_compiler()?.to_command();
    let printed = compiler.arg("-print-file-name=libstdc++.a").output()?.stdout;
    let archive = PathBuf::from(String::from_utf8(printed)?.trim_end());
    if !archive.is_file() {
        return Ok(());
    }
    // `-static-libstdc++` has no effect on the `-lstdc++` of librocksdb-sys. A folder that has only the archive, and is
    // searched first, does.
    let folder = PathBuf::from(env::var("OUT_DIR")?).join("libstdcxx");
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("libstdc++.a"), fs::read(&archive)?)?;
    println!("cargo:rerun-if-changed={}", archive.display());
    println!("cargo:rustc-link-arg-bins=-L{}", folder.display());

    let source = folder.join("arc4random.c");
    fs::write(&source, ARC4RANDOM)?;
    for object in cc::Build::new().file(source).try_compile_intermediates()? {
        println!("cargo:rustc-link-arg-bins={}", object.display());
    }
    println!("cargo:rustc-link-arg-bins=-Wl,--wrap=arc4random");
    Ok(())
}
