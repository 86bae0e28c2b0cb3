using Microsoft.Extensions.Caching.Memory;

namespace Shoal.Cache.Tests;

/// <summary>The CPU time of a near hit among 1,000 keys, beside MemoryCache. Fails if a string takes over three times as long.</summary>
internal static class Benchmark
{
    public static async Task Run()
    {
        using var f = new Fixture(1);
        using var memory = new MemoryCache(new MemoryCacheOptions());
        var keys = Enumerable.Range(0, 1000).Select(i => $"product:{i}").ToArray();
        foreach (var key in keys)
            memory.Set(new string(key), "value", TimeSpan.FromHours(1));

        async Task<double> Compare<T>(string name, T value, int passes)
        {
            HybridCache cache = f.Hybrid();
            await Task.WhenAll(keys.Select(key => cache.SetAsync(new string(key), value).AsTask()));
            Func<CancellationToken, ValueTask<T>> loader = _ => throw new InvalidOperationException("A miss");
            bool Hit(string key)
            {
                var read = cache.GetOrCreateAsync(key, loader);
                return (read.IsCompleted ? read.Result : read.AsTask().Result) is not null;
            }
            // The first rounds let the compiler optimize both.
            var rounds = Enumerable.Range(0, 19)
                .Select(_ => (Near: Measure(keys, passes, Hit), Peer: Measure(keys, 500, key => memory.TryGetValue(key, out string? _))))
                .ToArray()[10..];
            var near = rounds.Select(round => round.Near).Order().ElementAt(rounds.Length / 2);
            var peer = rounds.Select(round => round.Peer).Order().ElementAt(rounds.Length / 2);
            Console.WriteLine($"{name,-16} {near.Ns,5:F0} ns, {near.Bytes} bytes allocated; MemoryCache {peer.Ns:F0} ns; ratio {near.Ns / peer.Ns:F2}");
            return near.Ns / peer.Ns;
        }
        var ratio = await Compare("string", "value", 1000);
        await Compare("immutable record", new Product(7, "net"), 500);
        await Compare("mutable record", new Order(7, ["rod", "net"]), 50);
        That(ratio <= 3);
    }

    private static (double Ns, long Bytes) Measure(string[] keys, int passes, Func<string, bool> read)
    {
        var allocated = GC.GetAllocatedBytesForCurrentThread();
        var started = Environment.CpuUsage.TotalTime;
        for (var pass = 0; pass < passes; pass++)
        {
            foreach (var key in keys)
                That(read(key));
        }
        var reads = passes * keys.Length;
        return ((Environment.CpuUsage.TotalTime - started).TotalNanoseconds / reads, (GC.GetAllocatedBytesForCurrentThread() - allocated) / reads);
    }
}
