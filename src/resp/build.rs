//! Compiles Lua 5.4 with the settings in `lua_config.h`.

use std::env;
use std::process::Command;

fn main() {
    if env::args().len() > 1 {
        return compile();
    }
    for header in ["lua_config.h", "lua_doubles.h", "lua_time_limit.h"] {
        println!("cargo:rerun-if-changed={header}");
    }
    // `lua_src` takes compiler flags only from the environment, which safe code can set only for a child process.
    // A fused multiply-add would make the remainder of floats depend on the CPU.
    let flags = env::var("CFLAGS").unwrap_or_default() + " -I. -DLUA_USER_H=<lua_config.h> -ffp-contract=off";
    let script = env::current_exe().expect("the build script has a path");
    let status = Command::new(script).arg("compile").env("CFLAGS", flags).status().expect("the build script starts");
    assert!(status.success(), "cannot compile Lua");
}

fn compile() {
    // Without optimisation, scripts would run into their time limit.
    let lua = lua_src::Build::new().debug(false).opt_level("2").build(lua_src::Lua54);
    println!("cargo:rustc-link-search=native={}", lua.lib_dir().display());
    // The linker reads this crate before mlua, which needs the symbols.
    println!("cargo:rustc-link-lib=static:+whole-archive={}", lua.libs()[0]);
}
