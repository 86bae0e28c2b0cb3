using System.Reflection;

namespace Shoal.Cache.Tests;

/// <summary>
/// Runs the public methods of the classes named *Tests, as the SDK contains no test framework. One that takes a
/// <see cref="Fixture"/> runs on one node and on three. The others start their own servers.
/// </summary>
internal static class Program
{
    private static async Task<int> Main(string[] args)
    {
        switch (args)
        {
            case ["--child", .. var role]:
                await Child.Play(role);
                return 0;
            case ["--bench"]:
                await Benchmark.Run();
                return 0;
            default:
                return await RunTests(args) ? 0 : 1;
        }
    }

    private static async Task<bool> RunTests(string[] words)
    {
        var tests = typeof(Program).Assembly.GetTypes()
            .Where(type => type.Name.EndsWith("Tests", StringComparison.Ordinal))
            .SelectMany(type => type.GetMethods(BindingFlags.Public | BindingFlags.Static))
            .Where(test => words.Length == 0 || words.Any(NameOf(test).Contains))
            .ToArray();
        var sharing = tests.Where(test => test.GetParameters().Length > 0).ToArray();
        var results = new List<bool>();
        int[] sizes = sharing.Length > 0 ? [1, 3] : [];
        foreach (var nodes in sizes)
        {
            using var server = Fixture.StartServer(nodes);
            foreach (var test in sharing)
            {
                // These tests silence no node, so a slow one must not count as failed.
                using var fixture = new Fixture(server) { NodeTimeout = Seconds(30) };
                results.Add(await Run($"{NameOf(test)} on {nodes}", test, fixture));
            }
        }
        foreach (var test in tests.Except(sharing))
            results.Add(await Run(NameOf(test), test));
        Console.WriteLine($"{results.Count(passed => passed)} of {results.Count} tests passed");
        return results.Count > 0 && !results.Contains(false);
    }

    private static string NameOf(MethodInfo test) => $"{test.DeclaringType!.Name}.{test.Name}";

    private static async Task<bool> Run(string name, MethodInfo test, params object[] arguments)
    {
        var watch = Stopwatch.StartNew();
        try
        {
            await Task.Run(() => test.Invoke(null, arguments) as Task ?? Task.CompletedTask).WaitAsync(TimeSpan.FromMinutes(3));
            Console.WriteLine($"ok     {name} ({watch.Elapsed.TotalSeconds:F1} s)");
            return true;
        }
        catch (Exception error)
        {
            Console.WriteLine($"FAILED {name}: {error}");
            return false;
        }
    }
}
