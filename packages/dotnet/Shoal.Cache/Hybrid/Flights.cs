using Microsoft.Extensions.Caching.Hybrid;

namespace Shoal.Cache.Hybrid;

/// <summary>Lets the concurrent callers of a key share one load, and its failure. The load is cancelled once all have cancelled.</summary>
internal sealed class Flights
{
    private readonly Lock _gate = new();
    private readonly Dictionary<Id, object> _running = [];
    // The loads from which the present code was called.
    private readonly AsyncLocal<(string Key, Task Load)[]> _enclosing = new();

    public bool IsInsideLoadOf(string key) => _enclosing.Value?.Any(outer => outer.Key == key && !outer.Load.IsCompleted) ?? false;

    public async Task<T> ShareAsync<T>(EntrySpec spec, Func<CancellationToken, Task<T>> load, CancellationToken token)
    {
        var id = new Id(spec.Key, spec.Flags, typeof(T));
        var (flight, isFirst) = Join<T>(id);
        if (isFirst)
        {
            // On the caller's thread, a loader that blocks would keep its caller from cancelling.
            _ = Task.Run(() => RunAsync(id, flight, load), CancellationToken.None);
        }
        try
        {
            return await flight.Task.WaitAsync(token).ConfigureAwait(false);
        }
        catch (OperationCanceledException) when (token.IsCancellationRequested)
        {
            Leave(id, flight);
            throw;
        }
    }

    private (Flight<T>, bool IsFirst) Join<T>(Id id)
    {
        lock (_gate)
        {
            var flight = _running.GetValueOrDefault(id) as Flight<T> ?? new();
            flight.Callers++;
            return (flight, _running.TryAdd(id, flight));
        }
    }

    private void Leave<T>(Id id, Flight<T> flight)
    {
        lock (_gate)
        {
            if (--flight.Callers > 0)
                return;
            Forget(id, flight);
        }
        _ = flight.Cancellation.CancelAsync();
    }

    private async Task RunAsync<T>(Id id, Flight<T> flight, Func<CancellationToken, Task<T>> load)
    {
        _enclosing.Value = [.. _enclosing.Value?.Where(outer => !outer.Load.IsCompleted) ?? [], (id.Key, flight.Task)];
        try
        {
            var result = await load(flight.Cancellation.Token).ConfigureAwait(false);
            Forget(id, flight);
            flight.SetResult(result);
        }
        catch (Exception error)
        {
            Forget(id, flight);
            flight.SetException(error);
            // If all callers have left, the failure would be reported as unobserved.
            _ = flight.Task.Exception;
        }
    }

    private void Forget(Id id, object flight)
    {
        lock (_gate)
        {
            if (_running.GetValueOrDefault(id) == flight)
                _running.Remove(id);
        }
    }

    private readonly record struct Id(string Key, HybridCacheEntryFlags Flags, Type Type);

    private sealed class Flight<T>() : TaskCompletionSource<T>(TaskCreationOptions.RunContinuationsAsynchronously)
    {
        // It has no timer, and so needs no disposal.
        public CancellationTokenSource Cancellation { get; } = new();

        public int Callers { get; set; }
    }
}
