# shellcheck shell=sh
# What build, lint and test share. They set $here first.

command -v dotnet >/dev/null || {
    echo "$0: dotnet is not on the PATH; install the .NET 10 SDK" >&2
    exit 1
}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 1' INT TERM

# No telemetry, no downloads, and no process or file that outlasts the script.
export DOTNET_CLI_TELEMETRY_OPTOUT=1 DOTNET_NOLOGO=1 DOTNET_CLI_WORKLOAD_UPDATE_NOTIFY_DISABLE=1
export DOTNET_GENERATE_ASPNET_CERTIFICATE=false DOTNET_ADD_GLOBAL_TOOLS_TO_PATH=false DOTNET_EnableDiagnostics=0
export MSBUILDDISABLENODEREUSE=1 UseSharedCompilation=false
export DOTNET_CLI_HOME="$work" NUGET_PACKAGES="$work/nuget" TMPDIR="$work"
# A fresh Debian has no ICU.
export DOTNET_SYSTEM_GLOBALIZATION_INVARIANT=1

# MSBuild reads variables as properties.
ShoalVersion=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' "${here:?}/../../Cargo.toml")
export ShoalVersion
