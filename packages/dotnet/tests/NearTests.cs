namespace Shoal.Cache.Tests;

/// <summary>The near cache stays right and bounded.</summary>
internal static class NearTests
{
    public static async Task HearsOfChangesByAnyClient(Fixture f)
    {
        var cache = f.Hybrid(1);
        foreach (var command in new[] { $"DEL {f.Prefix}k", $"SET {f.Prefix}k x", $"PEXPIRE {f.Prefix}k 1", $"TAG.DEL ANY {f.Prefix}t", "FLUSHALL" })
        {
            await cache.SetAsync("k", "v", tags: ["t"]);
            await cache.Warm("k", "v");
            f.Ask(command);
            await Eventually(async () => await cache.PeekNear("k") is null, command);
        }
    }

    public static async Task StaysWithinItsLimitAndKeepsHotKeys(Fixture f)
    {
        var cache = f.Hybrid(0, options => options.NearCacheBytes = 50_000);
        await cache.SetAsync("hot", "v");
        for (var i = 0; i < 100; i++)
        {
            await cache.SetAsync($"k{i}", new string('x', i == 50 ? 60_000 : 1000));
            That(cache.NearCacheBytes <= 50_000);
            Equal("v", await cache.PeekNear("hot"));
        }
        var kept = await Task.WhenAll(Enumerable.Range(0, 100).Select(i => cache.PeekNear($"k{i}")));
        That(kept.Count(value => value is not null) is > 10 and < 25);

        var without = f.Hybrid(1, options => options.NearCacheBytes = 0);
        Equal("v", await without.Peek("hot"));
        Equal(null, await without.PeekNear("hot"));
    }

    /// <summary>Clients change rows of a database and remove their entries, while others load them and connections break.</summary>
    public static async Task NeverStaysStaleAfterRandomOperations(Fixture f)
    {
        var caches = Enumerable.Range(0, 3).Select(node => f.Hybrid(node, options => options.LockTimeout = Seconds(1))).ToArray();
        var rows = new int[6];
        for (var seed = 0; seed < 30; seed++)
        {
            var work = Task.WhenAll(Enumerable.Range(0, 9).Select(i => Task.Run(() => Work(caches[i % 3], rows, 100 * seed + i))));
            if (seed % 10 == 5)
                f.Ask("CLIENT KILL TYPE normal");
            await work;
            foreach (var cache in caches)
            {
                for (var row = 0; row < rows.Length; row++)
                    await Eventually(async () => await Read(cache, rows, row, 0) == rows[row], $"seed {seed}: row {row} is fresh");
            }
        }
    }

    private static async Task Work(HybridCache cache, int[] rows, int seed)
    {
        var random = new Random(seed);
        for (var step = 0; step < 12; step++)
        {
            var row = random.Next(rows.Length);
            var written = 0;
            if (random.Next(3) == 0)
            {
                written = Interlocked.Increment(ref rows[row]);
                await (random.Next(10) switch
                {
                    0 => cache.RemoveByTagAsync("*"),
                    < 5 => cache.RemoveByTagAsync($"t{row % 3}"),
                    _ => cache.RemoveAsync($"k{row}"),
                });
            }
            That(await Read(cache, rows, row, random.Next(3)) >= written, $"seed {seed}: a client sees its own removal");
        }
    }

    private static ValueTask<int> Read(HybridCache cache, int[] rows, int row, int delayMs) => cache.GetOrCreateAsync($"k{row}", async token =>
    {
        var value = Volatile.Read(ref rows[row]);
        await Task.Delay(delayMs, token);
        return value;
    }, tags: [$"t{row % 3}"]);
}
