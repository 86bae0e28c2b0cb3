using System.Diagnostics;
using Microsoft.Extensions.Logging;
using Shoal.Cache.Resp;
using static Microsoft.Extensions.Caching.Hybrid.HybridCacheEntryFlags;

namespace Shoal.Cache.Hybrid;

/// <summary>The result of a load. It reflects all changes that ended before the <see cref="Stopwatch"/> timestamp.</summary>
internal readonly record struct Loaded<T>(Item<T>? Item, long CurrentAt);

/// <summary>Moves values between the loader, the cluster and the near cache.</summary>
internal sealed class Store(ShoalCacheOptions options, Client client, NearCache near, Codecs codecs, ILogger logger)
{
    // The cluster hears of no near hits, and would evict a hot key as unused.
    private const long MaxNearMs = 30_000;
    // An invalidation wakes a waiter at once, but a lock can also end without one.
    private static readonly TimeSpan LockRetryInterval = TimeSpan.FromMilliseconds(250);

    // A tombstone would drop a plain SET after a removal, and also after a failed load has deleted its placeholder. NX overrides it.
    private static readonly FencedWrite Set = new($"""
        {Payload.StampDeadline}
        if not redis.call('SET', KEYS[1], ARGV[1], 'NX', unpack(ARGV, 2)) then redis.call('SET', KEYS[1], unpack(ARGV)) end
        """);

    private long _quietUntilMs;

    public async Task<Loaded<T>> LoadAsync<T>(EntrySpec spec, Func<CancellationToken, ValueTask<T>> loader, CancellationToken token)
    {
        var startedAt = Stopwatch.GetTimestamp();
        LoadLock? held = null;
        var isOutage = false;
        try
        {
            (var found, held) = await ReadOrLockAsync<T>(spec, token).ConfigureAwait(false);
            if (found.Item is not null)
                return found;
        }
        catch (ShoalException error) when (error.IsTransient)
        {
            WarnNotCached(error.Message);
            isOutage = error.IsOutage;
        }
        if (spec.Has(DisableUnderlyingData))
            return new(null, startedAt);
        if (held is null)
            return await ComputeLocallyAsync(spec, isOutage, loader, token).ConfigureAwait(false);
        await using (held.ConfigureAwait(false))
            return await ComputeAndStoreAsync(spec, held, loader, token).ConfigureAwait(false);
    }

    public async Task SetAsync<T>(EntrySpec spec, T value, CancellationToken token)
    {
        var (payload, item) = Encode(value);
        // No caller takes the first copy, and the near cache does not count its memory.
        item.Read();
        var fits = Fits(payload);
        if (spec.Has(DisableDistributedCacheWrite))
        {
            if (spec.Has(DisableLocalCacheWrite))
                return;
            near.Remove(spec.Key);
            using var ticket = near.Enter(spec.Key);
            if (fits)
                ticket.FillLocal(item, spec.ServerTags, spec.NearMs);
            return;
        }
        try
        {
            // If the new value is too large, the old one must not stay.
            var command = fits ? Set.Command(spec.ServerKey, spec.SetArguments(payload, spec.Expiration)) : ["UNLINK", spec.ServerKey];
            await WriteAsync(command, token).ConfigureAwait(false);
        }
        finally
        {
            near.Remove(spec.Key);
        }
        if (fits)
            await KeepWrittenAsync(spec, payload, item, token).ConfigureAwait(false);
    }

    /// <summary>Returns once the near cache has had the write's invalidations.</summary>
    public async Task WriteAsync(Argument[] command, CancellationToken token)
    {
        // They may come just behind the write's reply, but not behind the next one.
        var replies = await client.SendAsync([command, ["PING"]], token).ConfigureAwait(false);
        replies[0].ThrowIfError();
    }

    /// <summary>Logs about once a second at most, as an outage affects every call.</summary>
    public void WarnNotCached(string reason)
    {
        var nowMs = Environment.TickCount64;
        if (nowMs < Volatile.Read(ref _quietUntilMs))
            return;
        Volatile.Write(ref _quietUntilMs, nowMs + 1000);
        logger.NotCached(reason);
    }

    /// <summary>Waits for the value or the lock. Returns neither if the flags forbid storing, or the wait takes too long.</summary>
    private async Task<(Loaded<T>, LoadLock?)> ReadOrLockAsync<T>(EntrySpec spec, CancellationToken token)
    {
        var waiting = Stopwatch.StartNew();
        while (waiting.Elapsed < options.MaximumLoadWait)
        {
            token.ThrowIfCancellationRequested();
            using var ticket = near.Enter(spec.Key);
            byte[] seen = [];
            if (!spec.Has(DisableDistributedCacheRead))
            {
                var askedAt = Stopwatch.GetTimestamp();
                Argument[][] commands = [["GET", spec.ServerKey], ["TIME"], ["TAG.GET", spec.ServerKey]];
                var replies = await client.SendAsync(commands, token).ConfigureAwait(false);
                seen = replies[0].Bytes ?? [];
                var ttlMs = Payload.RemainingMs(seen, replies[1].UnixMs);
                if (ttlMs > 0 && TryDecode<T>(seen) is { } item)
                {
                    Keep(spec, ticket, item, [.. replies[2].Items.Select(tag => tag.Text)], ttlMs);
                    return (new(item, askedAt), null);
                }
            }
            if (spec.Has(DisableUnderlyingData) || spec.Has(DisableDistributedCacheWrite))
                return default;

            var held = await LoadLock.TryTakeAsync(client, spec, options).ConfigureAwait(false);
            if (held is null)
                await ticket.WhenInvalidated().WaitAsync(LockRetryInterval, token).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
            else if (await PrepareOrReleaseAsync(spec, held, seen).ConfigureAwait(false))
                return (default, held);
        }
        WarnNotCached("another loader has held its lock for longer than MaximumLoadWait");
        return default;
    }

    private static async Task<bool> PrepareOrReleaseAsync(EntrySpec spec, LoadLock held, byte[] seen)
    {
        var isPrepared = false;
        try
        {
            // Another process may have stored its result between the read and the lock.
            var hasNewValue = held.Current is { } current && Payload.HasValue(current) && !current.SequenceEqual(seen);
            if (!hasNewValue || spec.Has(DisableDistributedCacheRead))
                isPrepared = await held.PrepareAsync().ConfigureAwait(false);
            return isPrepared;
        }
        finally
        {
            if (!isPrepared)
                await held.DisposeAsync().ConfigureAwait(false);
        }
    }

    private async Task<Loaded<T>> ComputeAndStoreAsync<T>(EntrySpec spec, LoadLock held, Func<CancellationToken, ValueTask<T>> loader, CancellationToken token)
    {
        token.ThrowIfCancellationRequested();
        var startedAt = Stopwatch.GetTimestamp();
        var (payload, item) = Encode(await loader(token).ConfigureAwait(false));
        var endedAt = Stopwatch.GetTimestamp();
        if (Stopwatch.GetElapsedTime(startedAt, endedAt) > options.MaximumLoadWait)
            logger.SlowLoader();
        try
        {
            if (!Fits(payload))
                return new(item, await held.DiscardAsync().ConfigureAwait(false) ? endedAt : startedAt);
            if (await held.StoreAsync(payload).ConfigureAwait(false))
            {
                near.Remove(spec.Key);
                await KeepWrittenAsync(spec, payload, item, token).ConfigureAwait(false);
                return new(item, endedAt);
            }
        }
        catch (ShoalException error) when (error.IsTransient)
        {
            WarnNotCached(error.Message);
        }
        return new(item, startedAt);
    }

    private async Task<Loaded<T>> ComputeLocallyAsync<T>(EntrySpec spec, bool isOutage, Func<CancellationToken, ValueTask<T>> loader, CancellationToken token)
    {
        token.ThrowIfCancellationRequested();
        using var ticket = near.Enter(spec.Key);
        var startedAt = Stopwatch.GetTimestamp();
        var (payload, item) = Encode(await loader(token).ConfigureAwait(false));
        var endedAt = Stopwatch.GetTimestamp();
        // No other process can invalidate this value. Unless the caller has asked for a local one, it is kept only to spare the
        // database the whole load of an outage.
        var outageMs = isOutage ? Math.Min(spec.NearMs, (long)options.OutageExpiration.TotalMilliseconds) : 0;
        var lifetimeMs = spec.Has(DisableDistributedCacheWrite) ? spec.NearMs : outageMs;
        if (lifetimeMs > 0 && Fits(payload))
            ticket.FillLocal(item, spec.ServerTags, lifetimeMs);
        return new(item, ticket.IsValidFor(spec.ServerTags) ? endedAt : startedAt);
    }

    /// <summary>Only a read makes the node track a key. The header is enough to show that the value is still ours.</summary>
    private async Task KeepWrittenAsync<T>(EntrySpec spec, byte[] payload, Item<T> item, CancellationToken token)
    {
        if (spec.NearMs == 0)
            return;
        using var ticket = near.Enter(spec.Key);
        try
        {
            Argument[][] commands = [["GETRANGE", spec.ServerKey, 0, Payload.HeaderBytes - 1], ["TIME"]];
            var replies = await client.SendAsync(commands, token).ConfigureAwait(false);
            if (replies[0].Bytes is { } header && Payload.IsSameWrite(payload, header))
                Keep(spec, ticket, item, spec.ServerTags, Payload.RemainingMs(header, replies[1].UnixMs));
        }
        catch (ShoalException error) when (error.IsTransient)
        {
            // The write has succeeded, and the next read fills the near cache.
        }
    }

    private static void Keep<T>(EntrySpec spec, NearCache.Ticket ticket, Item<T> item, string[] tags, long ttlMs)
    {
        var lifetimeMs = Math.Min(spec.NearMs, Math.Min(ttlMs, MaxNearMs));
        // Every entry has a tag, so a key without any was removed just after the read.
        if (lifetimeMs > 0 && tags.Length > 0)
            ticket.Fill(item, tags, lifetimeMs);
    }

    private bool Fits(byte[] payload)
    {
        var bytes = payload.Length - Payload.HeaderBytes;
        if (bytes <= options.MaximumPayloadBytes)
            return true;
        WarnNotCached($"its {bytes} bytes exceed MaximumPayloadBytes");
        return false;
    }

    private (byte[], Item<T>) Encode<T>(T value)
    {
        var codec = codecs.Of<T>();
        var payload = Payload.Encode(value, codec);
        return (payload, Item<T>.Of(value, payload, codec));
    }

    private Item<T>? TryDecode<T>(byte[] payload)
    {
        var codec = codecs.Of<T>();
        try
        {
            return new(payload, codec);
        }
        catch (Exception error)
        {
            // The type may have changed in a deployment, and each serializer has its own exceptions.
            logger.Unreadable(typeof(T), error);
            return null;
        }
    }
}
