using System.Diagnostics;
using Shoal.Cache.Resp;

namespace Shoal.Cache.Hybrid;

/// <summary>
/// The right to compute a key's value, which one process in the cluster has. The lock is short and is renewed, so another process
/// soon takes over from a dead one. Renewals end after MaximumLoadWait, or a loader that hangs would block its key for good.
/// A removal by tag must count even then. So the key holds a placeholder with the entry's tags while the loader runs, and the result
/// is stored only over that placeholder. A locked key is neither expired nor evicted.
/// </summary>
internal sealed class LoadLock : IAsyncDisposable
{
    private static readonly Argument StampAndSet = $"""
        #!lua
        {Payload.StampDeadline}
        return redis.call('SET', KEYS[1], unpack(ARGV))
        """;

    private readonly Client _client;
    private readonly EntrySpec _spec;
    private readonly TimeSpan _timeout;
    private readonly byte[] _handle;
    private readonly byte[] _placeholder = Payload.NewPlaceholder();
    private readonly PeriodicTimer _renewals;
    private bool _isReleased;

    private LoadLock(Client client, EntrySpec spec, ShoalCacheOptions options, Reply[] grant)
    {
        _client = client;
        _spec = spec;
        _timeout = options.LockTimeout;
        Current = grant[0].Bytes;
        _handle = grant[1].Bytes!;
        _renewals = new(_timeout / 10);
        _ = KeepRenewingAsync(options.MaximumLoadWait);
    }

    /// <summary>What the key holds, unless somebody has changed it since it was locked.</summary>
    public byte[]? Current { get; private set; }

    private Argument[] IfUnchanged => Current is null ? ["NX"] : ["IFEQ", Current];

    /// <summary>Null if the key is locked. It cannot be cancelled, as the lock would then stay until it runs out.</summary>
    public static async Task<LoadLock?> TryTakeAsync(Client client, EntrySpec spec, ShoalCacheOptions options)
    {
        // WAIT would hold up all other requests of the connection.
        var replies = await client.SendAsync([["ITEM.LOCK", spec.ServerKey, options.LockTimeout, "CREATE"]]).ConfigureAwait(false);
        return replies[0].ErrorCode == "LOCKED" ? null : new(client, spec, options, replies[0].Items);
    }

    /// <summary>Makes removals by the entry's tags find the key. False if the key has changed, or the lock is lost.</summary>
    public async Task<bool> PrepareAsync()
    {
        if (Current is not null && Payload.HasValue(Current))
        {
            // An old value with the same tags serves as the placeholder, and others can read it during a refresh.
            var tags = await _client.SendAsync([["TAG.GET", _spec.ServerKey]]).ConfigureAwait(false);
            if (!_spec.ServerTags.Except(tags[0].Items.Select(tag => tag.Text)).Any())
                return true;
        }
        Argument[] set = ["SET", _spec.ServerKey, .. _spec.SetArguments(_placeholder, _timeout, IfUnchanged)];
        var replies = await _client.SendAsync([set, RenewCommand()]).ConfigureAwait(false);
        if (replies[0].IsNull || replies[1].ErrorCode == "NOTLOCKED")
            return false;
        replies[1].ThrowIfError();
        Current = _placeholder;
        return true;
    }

    /// <summary>Stores the result and unlocks. False if the key was removed or set meanwhile.</summary>
    public async Task<bool> StoreAsync(byte[] payload)
    {
        _isReleased = true;
        Argument[] set = ["EVAL", StampAndSet, 1, _spec.ServerKey, .. _spec.SetArguments(payload, _spec.Expiration, IfUnchanged)];
        var replies = await _client.SendAsync([set, .. DeleteAndUnlock(_placeholder)]).ConfigureAwait(false);
        return !replies[0].IsNull;
    }

    /// <summary>For a result that cannot be stored: deletes the old value too, and unlocks. False if the key was removed or set meanwhile.</summary>
    public async Task<bool> DiscardAsync()
    {
        _isReleased = true;
        return (await _client.SendAsync(DeleteAndUnlock(Current!)).ConfigureAwait(false))[0].Number == 1;
    }

    public async ValueTask DisposeAsync()
    {
        _renewals.Dispose();
        // If this fails, the lock runs out by itself.
        if (!_isReleased)
            await ((Task)_client.SendAsync(DeleteAndUnlock(_placeholder))).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
    }

    private Argument[][] DeleteAndUnlock(byte[] payload) => [["DELIFEQ", _spec.ServerKey, payload], ["ITEM.UNLOCK", _spec.ServerKey, _handle]];

    private Argument[] RenewCommand() => ["ITEM.RENEW", _spec.ServerKey, _handle, _timeout];

    private async Task KeepRenewingAsync(TimeSpan limit)
    {
        var holding = Stopwatch.StartNew();
        while (await _renewals.WaitForNextTickAsync().ConfigureAwait(false) && holding.Elapsed < limit)
        {
            try
            {
                if ((await _client.SendAsync([RenewCommand()]).ConfigureAwait(false))[0].ErrorCode == "NOTLOCKED")
                    return;
            }
            catch (ShoalException)
            {
                // The lock survives a failover, so the next renewal may still be in time.
            }
            catch (ObjectDisposedException)
            {
                return;
            }
        }
    }
}
