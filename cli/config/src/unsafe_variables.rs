//! The environment variables that make a loader, a shell or a common runtime execute other code. With one of
//! them, a user who may only write keys could run commands wherever those keys are exported.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// Names separated by spaces. A trailing `*` matches any suffix.
const UNSAFE_NAMES: &[&str] = &[
    // The dynamic loader, the C library and OpenSSL.
    "LD_* DYLD_* GCONV_PATH GLIBC_TUNABLES LOCPATH NLSPATH OPENSSL_CONF OPENSSL_ENGINES OPENSSL_MODULES",
    // Shells, and the directories in which programs look for startup files.
    "PATH BASH_* BASHOPTS SHELLOPTS ENV IFS CDPATH FPATH GLOBIGNORE PS0 PS1 PS2 PS4 PROMPT_COMMAND",
    "SHELL HOME ZDOTDIR XDG_CONFIG_HOME XDG_CONFIG_DIRS XDG_DATA_HOME XDG_DATA_DIRS",
    // Language runtimes.
    "PYTHONPATH PYTHONHOME PYTHONSTARTUP PYTHONUSERBASE PYTHONWARNINGS PYTHONBREAKPOINT",
    "PYTHONPLATLIBDIR PYTHONPYCACHEPREFIX NODE_OPTIONS NODE_PATH NPM_CONFIG_* npm_config_*",
    "PERL5OPT PERL5LIB PERL5DB PERLLIB RUBYOPT RUBYLIB GEM_HOME GEM_PATH BUNDLE_GEMFILE",
    "CLASSPATH JAVA_HOME JAVA_OPTS JAVA_TOOL_OPTIONS JDK_JAVA_OPTIONS _JAVA_OPTIONS",
    "DOTNET_STARTUP_HOOKS CORECLR_* PHPRC PHP_INI_SCAN_DIR LUA_INIT* LUA_PATH* LUA_CPATH*",
    "ERL_FLAGS ERL_AFLAGS ERL_ZFLAGS ERL_LIBS GOFLAGS RUSTC_WRAPPER MAKEFLAGS MAKEFILES",
    // Commands that other programs start.
    "EDITOR VISUAL PAGER MANPAGER BROWSER LESSOPEN LESSCLOSE SSH_ASKPASS SUDO_ASKPASS TAR_OPTIONS",
    "GIT_SSH* GIT_CONFIG* GIT_ASKPASS GIT_DIR GIT_EDITOR GIT_EXEC_PATH GIT_EXTERNAL_DIFF GIT_PAGER",
    "GIT_PROXY_COMMAND GIT_TEMPLATE_DIR KUBECONFIG",
];

/// Whether a variable can make the program that receives it execute other code. The list cannot cover the
/// variables of every program.
pub fn is_unsafe_variable(name: &str, value: &OsStr) -> bool {
    // Applications use `ENV=production`. Only a path or an expansion makes a shell run a chosen file.
    let is_word_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    if name == "ENV" && value.as_bytes().iter().all(is_word_byte) {
        return false;
    }
    let mut patterns = UNSAFE_NAMES.iter().flat_map(|names| names.split(' '));
    patterns.any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loader_and_shell_variables_are_unsafe() {
        for name in ["PATH", "LD_PRELOAD", "BASH_ENV", "ENV", "NODE_OPTIONS"] {
            assert!(is_unsafe_variable(name, "/tmp/x".as_ref()), "{name}");
        }
        for name in ["DB_PATH", "PATHS", "LDAP_URL", "NODE_ENV", "GIT_COMMIT"] {
            assert!(!is_unsafe_variable(name, "/tmp/x".as_ref()), "{name}");
        }
        assert!(!is_unsafe_variable("ENV", "production".as_ref()));
        assert!(is_unsafe_variable("ENV", "$(id)".as_ref()));
    }
}
