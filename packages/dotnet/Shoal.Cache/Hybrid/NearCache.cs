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
    private const int TagBytes = 160;

    private readonly ConcurrentDictionary<string, Entry> _entries = new();
    private readonly Lock _gate = new();
    private readonly LinkedList<Entry> _filled = new();
    private readonly Dictionary<string, HashSet<Entry>> _byTag = [];
    private readonly HashSet<Ticket> _tickets = [];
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

    /// <summary>Enters a key before it is read from the cluster, or computed.</summary>
    public Ticket Enter(string key)
    {
        lock (_gate)
        {
            var entry = _entries.GetOrAdd(key, static key => new(key));
            entry.Tickets++;
            var ticket = new Ticket(this, entry);
            _tickets.Add(ticket);
            return ticket;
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

    public void RemoveByTags(HashSet<string> tags)
    {
        lock (_gate)
        {
            foreach (var entry in tags.SelectMany(tag => _byTag.GetValueOrDefault(tag, [])).ToHashSet())
                Drop(entry);
            // The tags of a value that is on its way are not known yet.
            foreach (var ticket in _tickets)
                ticket.RemovedTags.Add(tags);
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

    private bool IsValid(Ticket ticket, string[] tags)
    {
        lock (_gate)
            return !ticket.Entry.IsDropped && !ticket.RemovedTags.Exists(removed => removed.Overlaps(tags));
    }

    private void Fill(Ticket ticket, Content content, long valueBytes)
    {
        var entry = ticket.Entry;
        lock (_gate)
        {
            if (!IsValid(ticket, content.Tags))
                return;
            Empty(entry);
            var tagBytes = content.Tags.Sum(tag => TagBytes + 2L * tag.Length);
            entry.Bytes = EntryBytes + 2L * entry.Key.Length + tagBytes + valueBytes;
            if (entry.Bytes > maxBytes)
                return;
            EvictDownTo(maxBytes - entry.Bytes);
            entry.Content = content;
            entry.Place = _filled.AddLast(entry);
            _bytes += entry.Bytes;
            foreach (var tag in content.Tags)
            {
                if (!_byTag.TryGetValue(tag, out var tagged))
                    _byTag[tag] = tagged = [];
                tagged.Add(entry);
            }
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

    private void Leave(Ticket ticket)
    {
        var entry = ticket.Entry;
        lock (_gate)
        {
            _tickets.Remove(ticket);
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
        entry.IsDropped = true;
        entry.Waiters?.SetResult();
    }

    private void Empty(Entry entry)
    {
        if (entry.Place is null)
            return;
        foreach (var tag in entry.Content!.Tags)
        {
            if (_byTag.TryGetValue(tag, out var tagged) && tagged.Remove(entry) && tagged.Count == 0)
                _byTag.Remove(tag);
        }
        _filled.Remove(entry.Place);
        _bytes -= entry.Bytes;
        entry.Place = null;
        entry.Content = null;
    }

    /// <summary>The right to fill an entry, until its key is invalidated.</summary>
    internal sealed class Ticket(NearCache near, Entry entry) : IDisposable
    {
        private readonly long _enteredMs = Environment.TickCount64;

        public Entry Entry => entry;

        public List<HashSet<string>> RemovedTags { get; } = [];

        public bool IsValidFor(string[] tags) => near.IsValid(this, tags);

        public Task WhenInvalidated() => near.WhenDropped(entry);

        /// <summary>The lifetime counts from when the key was entered, as the cluster may have measured it at any moment since.</summary>
        public void Fill<T>(Item<T> item, string[] tags, long lifetimeMs) =>
            near.Fill(this, new(item, tags, _enteredMs + lifetimeMs, IsLocal: false), item.Bytes);

        /// <summary>Keeps a value that the cluster does not hold. It can be used without a connection.</summary>
        public void FillLocal<T>(Item<T> item, string[] tags, long lifetimeMs) =>
            near.Fill(this, new(item, tags, Environment.TickCount64 + lifetimeMs, IsLocal: true), item.Bytes);

        public void Dispose() => near.Leave(this);
    }

    internal sealed record Content(object Item, string[] Tags, long UntilMs, bool IsLocal);

    internal sealed class Entry(string key)
    {
        public readonly string Key = key;
        public volatile Content? Content;
        public bool IsDropped;
        public bool IsUsed;
        public int Tickets;
        public long Bytes;
        public LinkedListNode<Entry>? Place;
        public TaskCompletionSource? Waiters;
    }
}
