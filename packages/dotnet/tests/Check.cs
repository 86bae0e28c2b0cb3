using System.Runtime.CompilerServices;

namespace Shoal.Cache.Tests;

/// <summary>Assertions, and short ways to call a cache.</summary>
internal static class Check
{
    public static TimeSpan Seconds(double count) => TimeSpan.FromSeconds(count);

    public static void That(bool holds, [CallerArgumentExpression(nameof(holds))] string what = "")
    {
        if (!holds)
            throw new InvalidOperationException($"Failed: {what}");
    }

    public static void Equal<T>(T expected, T actual, [CallerArgumentExpression(nameof(actual))] string what = "") =>
        That(Equals(expected, actual), $"{what} is '{actual}', not '{expected}'");

    public static async Task<T> Fails<T>(string text, Func<Task> action) where T : Exception
    {
        try
        {
            await action();
        }
        catch (T error) when (error.Message.Contains(text))
        {
            return error;
        }
        throw new InvalidOperationException($"No {typeof(T).Name} with '{text}' was thrown");
    }

    public static Task<T> Throws<T>(string text, Action action) where T : Exception => Fails<T>(text, () => Task.Run(action));

    /// <summary>Gives up before the near cache's 30 s are over, which would hide a lost invalidation.</summary>
    public static async Task Eventually(Func<Task<bool>> holds, [CallerArgumentExpression(nameof(holds))] string what = "")
    {
        var watch = Stopwatch.StartNew();
        while (!await holds())
        {
            That(watch.Elapsed < Seconds(20), what);
            await Task.Delay(20);
        }
    }

    public static Task Eventually(Func<bool> holds, [CallerArgumentExpression(nameof(holds))] string what = "") =>
        Eventually(() => Task.FromResult(holds()), what);

    public static HybridCacheEntryOptions With(HybridCacheEntryFlags flags) => new() { Flags = flags };

    /// <summary>Reads the key, with a loader that returns the value.</summary>
    public static async Task<T> Load<T>(this HybridCache cache, string key, T value, HybridCacheEntryOptions? options = null, string[]? tags = null) =>
        await cache.GetOrCreateAsync(key, _ => ValueTask.FromResult(value), options, tags);

    public static Task<string?> Peek(this HybridCache cache, string key) => cache.Load<string?>(key, "loaded", With(DisableUnderlyingData));

    public static Task<string?> PeekNear(this HybridCache cache, string key) =>
        cache.Load<string?>(key, "loaded", With(DisableUnderlyingData | DisableDistributedCache));

    /// <summary>Reads the key until the near cache has the value.</summary>
    public static Task Warm(this HybridCache cache, string key, string value) =>
        Eventually(async () => await cache.Peek(key) == value && await cache.PeekNear(key) == value);
}

/// <summary>A loader that ends when the test says so.</summary>
internal sealed class SlowLoader
{
    private readonly TaskCompletionSource<CancellationToken> _started = new(TaskCreationOptions.RunContinuationsAsynchronously);
    private int _runs;

    public TaskCompletionSource<string> End { get; } = new(TaskCreationOptions.RunContinuationsAsynchronously);

    public Task<CancellationToken> Started => _started.Task;

    public int Runs => _runs;

    public async Task<string> Load(HybridCache cache, string key, HybridCacheEntryOptions? options = null, CancellationToken token = default) =>
        await cache.GetOrCreateAsync(key, Run, options, ["tag"], token);

    private async ValueTask<string> Run(CancellationToken token)
    {
        Interlocked.Increment(ref _runs);
        _started.TrySetResult(token);
        return await End.Task.WaitAsync(token);
    }
}
