using System.Diagnostics;
using Microsoft.Extensions.Caching.Hybrid;
using Shoal.Cache.Hybrid;
using Shoal.Cache.Resp;
using static Microsoft.Extensions.Caching.Hybrid.HybridCacheEntryFlags;

namespace Shoal.Cache;

/// <summary>A <see cref="HybridCache"/> that computes a missing value once in the cluster, and whose near cache hears of every change.</summary>
public sealed class ShoalHybridCache : HybridCache, IDisposable
{
    private const int KeysPerRequest = 1000;

    private readonly ShoalCacheOptions _options;
    private readonly HybridCacheEntryFlags _defaultFlags;
    private readonly NearCache _near;
    private readonly Client _client;
    private readonly Store _store;
    private readonly Flights _flights = new();

    /// <summary>Begins to connect in the background. <paramref name="services"/> may provide logging and serializers.</summary>
    public ShoalHybridCache(ShoalCacheOptions options, IServiceProvider? services = null)
    {
        ArgumentNullException.ThrowIfNull(options);
        var logger = Log.Of(services);
        _options = options.ValidatedCopy();
        _defaultFlags = _options.DefaultEntryOptions?.Flags ?? None;
        _near = new(_options.KeyPrefix, _options.NearCacheBytes);
        _client = new(_options, _near, logger);
        _store = new(_options, _client, _near, new(services, _options.Json), logger);
        LocalClock.Subscribe(OnClockAdvanced);
    }

    /// <summary>The approximate memory that the near cache uses now.</summary>
    public long NearCacheBytes => _near.Bytes;

    /// <inheritdoc/>
    public override ValueTask<T> GetOrCreateAsync<TState, T>(string key, TState state, Func<TState, CancellationToken, ValueTask<T>> factory,
        HybridCacheEntryOptions? options = null, IEnumerable<string>? tags = null, CancellationToken cancellationToken = default)
    {
        ArgumentNullException.ThrowIfNull(key);
        ArgumentNullException.ThrowIfNull(factory);
        cancellationToken.ThrowIfCancellationRequested();
        if (((options?.Flags ?? _defaultFlags) & DisableLocalCacheRead) == 0 && _near.Find<T>(key) is { } item)
            return new(item.Read());
        return new(LoadAsync(new(key, options, tags, _options), state, factory, cancellationToken));
    }

    /// <inheritdoc/>
    public override ValueTask SetAsync<T>(string key, T value,
        HybridCacheEntryOptions? options = null, IEnumerable<string>? tags = null, CancellationToken cancellationToken = default)
    {
        ArgumentNullException.ThrowIfNull(key);
        cancellationToken.ThrowIfCancellationRequested();
        return IsCacheable(key) ? new(_store.SetAsync(new(key, options, tags, _options), value, cancellationToken)) : default;
    }

    /// <inheritdoc/>
    public override ValueTask RemoveAsync(string key, CancellationToken cancellationToken = default) => RemoveAsync([key], cancellationToken);

    /// <inheritdoc/>
    public override async ValueTask RemoveAsync(IEnumerable<string> keys, CancellationToken cancellationToken = default)
    {
        string[] all = [.. keys ?? []];
        foreach (var key in all)
            ArgumentNullException.ThrowIfNull(key);
        try
        {
            foreach (var batch in all.Select(key => _options.KeyPrefix + key).Chunk(KeysPerRequest))
                await _store.WriteAsync(["UNLINK", .. batch], cancellationToken).ConfigureAwait(false);
        }
        finally
        {
            Array.ForEach(all, _near.Remove);
        }
    }

    /// <inheritdoc/>
    public override ValueTask RemoveByTagAsync(string tag, CancellationToken cancellationToken = default) => RemoveByTagAsync([tag], cancellationToken);

    /// <inheritdoc/>
    public override async ValueTask RemoveByTagAsync(IEnumerable<string> tags, CancellationToken cancellationToken = default)
    {
        var all = (tags ?? []).Select(tag => EntrySpec.ServerTag(_options.KeyPrefix, tag)).ToHashSet();
        try
        {
            foreach (var batch in all.Chunk(EntrySpec.MaxTags))
                await _store.WriteAsync(["TAG.DEL", "ANY", .. batch], cancellationToken).ConfigureAwait(false);
        }
        finally
        {
            // Tracking is not enough: if another client has just removed a key, its invalidation may still be on its way.
            _near.RemoveByTags(all);
        }
    }

    /// <summary>Closes the connection, and empties the near cache.</summary>
    public void Dispose()
    {
        LocalClock.Unsubscribe(OnClockAdvanced);
        _client.Dispose();
    }

    private void OnClockAdvanced(int port)
    {
        if (new ConnectionString(_options.Nodes).Seeds.Exists(node => node.Port == port))
            _near.InvalidateAll();
    }

    private async Task<T> LoadAsync<TState, T>(EntrySpec spec, TState state, Func<TState, CancellationToken, ValueTask<T>> factory, CancellationToken token)
    {
        if (!IsCacheable(spec.Key))
            return spec.Has(DisableUnderlyingData) ? default! : await factory(state, token).ConfigureAwait(false);
        // Two layers of an application may cache under one key. The inner call would wait for the outer one, which waits for it.
        if (!spec.Has(DisableUnderlyingData) && _flights.IsInsideLoadOf(spec.Key))
            return await factory(state, token).ConfigureAwait(false);

        ValueTask<T> Loader(CancellationToken shared) => factory(state, shared);
        async Task<Loaded<T>> Load(CancellationToken shared)
        {
            // The previous load may have ended since this caller looked.
            var now = Stopwatch.GetTimestamp();
            if (!spec.Has(DisableLocalCacheRead) && _near.Find<T>(spec.Key) is { } item)
                return new(item, now);
            return await _store.LoadAsync(spec, Loader, shared).ConfigureAwait(false);
        }

        var calledAt = Stopwatch.GetTimestamp();
        var loaded = await _flights.ShareAsync(spec, Load, token).ConfigureAwait(false);
        // A load that was already running may have missed a removal that this caller knows of. The next one begins after this call.
        if (loaded.CurrentAt < calledAt)
            loaded = await _flights.ShareAsync(spec, Load, token).ConfigureAwait(false);
        return loaded.Item is null ? default! : loaded.Item.Read();
    }

    private bool IsCacheable(string key)
    {
        if (key.Length <= _options.MaximumKeyLength && !string.IsNullOrWhiteSpace(key))
            return true;
        _store.WarnNotCached("its key is blank, or exceeds MaximumKeyLength");
        return false;
    }
}
