using System.ComponentModel;
using System.Diagnostics;
using System.Runtime.InteropServices;
using System.Runtime.Versioning;
using System.Security.Cryptography;
using System.Text;

namespace Shoal.Cache;

/// <summary>Finds and runs the server's binary.</summary>
internal static class Binary
{
    private const int PermissionDenied = 13;

    public static Process Start(string[] arguments)
    {
        var path = Find();
        try
        {
            try
            {
                return Run(path, arguments);
            }
            catch (Win32Exception error) when (error.NativeErrorCode == PermissionDenied && !OperatingSystem.IsWindows())
            {
                // NuGet lets only the file's owner run it, and a deployment by zip file lets nobody.
                return Run(ExecutableCopy(path), arguments);
            }
        }
        catch (Win32Exception error)
        {
            throw new ShoalLocalException($"Cannot run {path}: {Marshal.GetPInvokeErrorMessage(error.NativeErrorCode)}", error);
        }
        catch (Exception error) when (error is IOException or UnauthorizedAccessException)
        {
            throw new ShoalLocalException($"{path} needs 'chmod a+rx', as making an executable copy failed: {error.Message}", error);
        }
    }

    private static string Find()
    {
        if (Environment.GetEnvironmentVariable("SHOAL_BINARY") is { Length: > 0 } chosen)
            return chosen;

        // The host has already picked the folders under runtimes/ that suit this machine.
        var folders = AppContext.GetData("NATIVE_DLL_SEARCH_DIRECTORIES") as string ?? "";
        var platform = RuntimeInformation.RuntimeIdentifier;
        return folders.Split(Path.PathSeparator, StringSplitOptions.RemoveEmptyEntries)
            .Append(AppContext.BaseDirectory)
            .Select(folder => Path.Combine(folder, OperatingSystem.IsWindows() ? "shoal.exe" : "shoal"))
            .FirstOrDefault(File.Exists)
            ?? throw new ShoalLocalException($"Shoal.Cache.Local has no binary for {platform}. Name one in the variable SHOAL_BINARY.");
    }

    private static Process Run(string path, string[] arguments) => Process.Start(new ProcessStartInfo(path, arguments)
    {
        RedirectStandardInput = true,
        RedirectStandardOutput = true,
        StandardInputEncoding = Encoding.ASCII,
        StandardOutputEncoding = Encoding.UTF8,
        CreateNoWindow = true,
    })!;

    /// <summary>The copy is named by its content, so that restarts reuse it instead of leaving one each.</summary>
    [UnsupportedOSPlatform("windows")]
    private static string ExecutableCopy(string path)
    {
        const UnixFileMode ownerOnly = UnixFileMode.UserRead | UnixFileMode.UserWrite | UnixFileMode.UserExecute;
        var data = Environment.GetFolderPath(Environment.SpecialFolder.LocalApplicationData, Environment.SpecialFolderOption.Create);
        using var source = File.OpenRead(path);
        var folder = Path.Combine(data, "shoal", Convert.ToHexStringLower(SHA256.HashData(source), 0, 16));
        var copy = Path.Combine(folder, "shoal");
        if (File.Exists(copy))
            return copy;

        Directory.CreateDirectory(folder, ownerOnly);
        var partial = Path.Combine(folder, Path.GetRandomFileName());
        try
        {
            File.Copy(path, partial);
            File.SetUnixFileMode(partial, ownerOnly);
            File.Move(partial, copy);
        }
        catch (IOException) when (File.Exists(copy))
        {
            // Another process was faster.
        }
        finally
        {
            File.Delete(partial);
        }
        return copy;
    }
}
