using System.Collections.Concurrent;
using Shoal.Cache.Resp;

namespace Shoal.Cache.Hybrid;

/// <summary>
/// Values in this process, kept right by client tracking and evicted by the CLOCK algorithm. A hit takes no lock.
/// Invariant: a value is kept only if no invalidation of its key has come since before it was asked for. A read therefore
/// first enters the key without a value, and fills that entry if it is still there.
/// </summary>
internal sealed class NearCache(string prefix, long maxBytes) : ITracker
{
    // The objects that an entry needs beside its key and value.
    private const int EntryBytes = 320;

    private readonly ConcurrentDictionary<string, Entry> _entries = new();
    private readonly Lock _gate = new();
    private readonly LinkedList<Entry> _filled = new();
    // The cluster does not know these entries, so a removal by tag has to find them here.
    private readonly Dictionary<Entry, string[]> _localTags = [];
    private long _bytes;
    private long _trustedUntilMs;

    public long Bytes => Volatile.Read(ref _bytes);

    public Item<T>? Find<T>(string key)
    {
        if (!_entries.TryGetValue(key, out var entry) || entry.Content is not { } content)
            return null;
        var nowMs = Environment.TickCount64;
        // Checking this here, and not by a timer, also covers a process that has just been resumed.
        var isTrusted = nowMs < Volatile.Read(ref _trustedUntilMs) || content.IsLocal;
        if (!isTrusted || nowMs >= content.UntilMs)
            return null;
        // Writing at each hit would make the cores fight over a hot entry.
        if (!entry.IsUsed)
            entry.IsUsed = true;
        return content.Item as Item<T>;
    }

    /// <summary>Enters a key before it is read from the cluster.</summary>
    public Ticket Enter(string key)
    {
        lock (_gate)
        {
            var entry = _entries.GetOrAdd(key, static key => new(key));
            entry.Tickets++;
            return new(this, entry, isLocal: false);
        }
    }

    /// <summary>Enters a key before computing a value that the cluster will not hold.</summary>
    public Ticket EnterLocal(string key, string[] tags)
    {
        lock (_gate)
        {
            var entry = _entries.GetOrAdd(key, static key => new(key));
            entry.Tickets++;
            _localTags[entry] = [.. tags.Union(_localTags.GetValueOrDefault(entry, []))];
            return new(this, entry, isLocal: true);
        }
    }

    public void Remove(string key)
    {
        lock (_gate)
        {
            if (_entries.TryGetValue(key, out var entry))
                Drop(entry);
        }
    }

    public void RemoveLocal(HashSet<string> tags)
    {
        lock (_gate)
        {
            foreach (var (entry, _) in _localTags.Where(local => tags.Overlaps(local.Value)).ToArray())
                Drop(entry);
        }
    }

    public void Invalidate(string serverKey)
    {
        if (serverKey.StartsWith(prefix, StringComparison.Ordinal))
            Remove(serverKey[prefix.Length..]);
    }

    public void InvalidateAll()
    {
        lock (_gate)
        {
            foreach (var (_, entry) in _entries)
                Drop(entry);
        }
    }

    public void TrustUntil(long ms) => Volatile.Write(ref _trustedUntilMs, Math.Max(ms, Volatile.Read(ref _trustedUntilMs)));

    private void Fill(Entry entry, Content content, long valueBytes)
    {
        lock (_gate)
        {
            if (entry.IsDropped)
                return;
            Empty(entry);
            var tagBytes = _localTags.GetValueOrDefault(entry, []).Sum(tag => 32L + 2 * tag.Length);
            entry.Bytes = EntryBytes + 2L * entry.Key.Length + tagBytes + valueBytes;
            if (entry.Bytes > maxBytes)
                return;
            EvictDownTo(maxBytes - entry.Bytes);
            entry.Content = content;
            entry.Place = _filled.AddLast(entry);
            _bytes += entry.Bytes;
        }
    }

    private void EvictDownTo(long bytes)
    {
        // Hits go on meanwhile, so second chances are limited to one round.
        for (var chances = _filled.Count; _bytes > bytes; chances--)
        {
            var oldest = _filled.First!;
            if (oldest.Value.IsUsed && chances > 0)
            {
                oldest.Value.IsUsed = false;
                _filled.Remove(oldest);
                _filled.AddLast(oldest);
            }
            else
            {
                Drop(oldest.Value);
            }
        }
    }

    private void Leave(Entry entry)
    {
        lock (_gate)
        {
            entry.Tickets--;
            if (entry is { Tickets: 0, Content: null, IsDropped: false })
                Drop(entry);
        }
    }

    private Task WhenDropped(Entry entry)
    {
        lock (_gate)
        {
            if (entry.IsDropped)
                return Task.CompletedTask;
            entry.Waiters ??= new(TaskCreationOptions.RunContinuationsAsynchronously);
            return entry.Waiters.Task;
        }
    }

    private void Drop(Entry entry)
    {
        Empty(entry);
        _entries.TryRemove(entry.Key, out _);
        _localTags.Remove(entry);
        entry.IsDropped = true;
        entry.Waiters?.SetResult();
    }

    private void Empty(Entry entry)
    {
        if (entry.Place is null)
            return;
        _filled.Remove(entry.Place);
        _bytes -= entry.Bytes;
        entry.Place = null;
        entry.Content = null;
    }

    /// <summary>The right to fill an entry, until its key is invalidated.</summary>
    internal sealed class Ticket(NearCache near, Entry entry, bool isLocal) : IDisposable
    {
        private readonly long _enteredMs = Environment.TickCount64;

        public bool IsValid => !entry.IsDropped;

        public Task WhenInvalidated() => near.WhenDropped(entry);

        public void Fill<T>(Item<T> item, long lifetimeMs)
        {
            // The cluster may have measured the lifetime at any moment since the key was entered.
            var fromMs = isLocal ? Environment.TickCount64 : _enteredMs;
            near.Fill(entry, new(item, fromMs + lifetimeMs, isLocal), item.Bytes);
        }

        public void Dispose() => near.Leave(entry);
    }

    internal sealed record Content(object Item, long UntilMs, bool IsLocal);

    internal sealed class Entry(string key)
    {
        public readonly string Key = key;
        public volatile Content? Content;
        public volatile bool IsDropped;
        public bool IsUsed;
        public int Tickets;
        public long Bytes;
        public LinkedListNode<Entry>? Place;
        public TaskCompletionSource? Waiters;
    }
}
