using System.Diagnostics;
using Microsoft.Extensions.Logging;

namespace Shoal.Cache.Resp;

/// <summary>
/// Sends requests to the cluster. Any node answers for all keys, so one connection is enough. A thread watches it, replaces it
/// when it fails, and repeats the unanswered requests in their order.
/// Invariant: the tracker is emptied after a connection closes, and before the next one opens.
/// </summary>
internal sealed class Client : IDisposable
{
    private const int MaxFailures = 3;
    private const int MinPauseMs = 20;
    private const int MaxPauseMs = 1000;
    private const int HeartbeatsPerDiscovery = 10;

    private readonly ShoalCacheOptions _options;
    private readonly ITracker? _tracker;
    private readonly ILogger _logger;
    private readonly Dialer _dialer;

    private readonly Lock _gate = new();
    private readonly List<Request> _waiting = [];
    private Connection? _connection;
    // While it is set, requests fail at once instead of waiting for a connection.
    private ShoalException? _outage;
    private volatile bool _isDisposed;

    public Client(ShoalCacheOptions options, ITracker? tracker, ILogger logger)
    {
        _options = options;
        _tracker = tracker;
        _logger = logger;
        _dialer = new(options, tracker, logger);
        new Thread(Run) { Name = "Shoal client", IsBackground = true }.UnsafeStart();
    }

    public async Task<Reply[]> SendAsync(Argument[][] commands, CancellationToken token = default)
    {
        token.ThrowIfCancellationRequested();
        var request = Submit(commands);
        try
        {
            return await request.Task.WaitAsync(_options.RequestTimeout, token).ConfigureAwait(false);
        }
        catch (TimeoutException)
        {
            // With a starved thread pool, the reply may have come long ago.
            request.Fail(TimedOut());
            return await request.Task.ConfigureAwait(false);
        }
        finally
        {
            request.TrySetCanceled(token);
        }
    }

    /// <summary>Blocks without needing the thread pool, all of whose threads may be blocked here.</summary>
    public Reply[] Send(Argument[][] commands)
    {
        var request = Submit(commands);
        if (Task.WaitAny([request.Task], _options.RequestTimeout) < 0)
            request.Fail(TimedOut());
        return request.Task.GetAwaiter().GetResult();
    }

    public void Dispose()
    {
        lock (_gate)
        {
            _isDisposed = true;
            _connection?.Close(Disposed());
            _waiting.AddRange(_connection?.Unanswered() ?? []);
            FailWaiting(Disposed);
        }
        _tracker?.InvalidateAll();
    }

    private Request Submit(Argument[][] commands)
    {
        var request = new Request(commands);
        lock (_gate)
        {
            if (_isDisposed)
                request.Fail(Disposed());
            else if (_connection is not null)
                _connection.Send(request);
            else if (_outage is not null)
                request.Fail(Copy(_outage));
            else
                _waiting.Add(request);
        }
        return request;
    }

    private void Run()
    {
        while (Connect() is { } connection)
        {
            try
            {
                Adopt(connection);
                Watch(connection);
            }
            catch (Exception error)
            {
                connection.Close(error);
            }
            Abandon(connection);
            Thread.Sleep(MinPauseMs);
        }
    }

    /// <summary>Tries until it has a connection, or the client is disposed.</summary>
    private Connection? Connect()
    {
        var trying = Stopwatch.StartNew();
        for (var pauseMs = MinPauseMs; !_isDisposed; pauseMs = Math.Min(2 * pauseMs, MaxPauseMs))
        {
            try
            {
                return _dialer.Connect(isWanted: () => !_isDisposed);
            }
            catch (ShoalException error)
            {
                // Requests wait out a quick restart.
                if (!error.IsTransient || trying.Elapsed >= _options.NodeTimeout)
                    DeclareOutage(error);
            }
            Thread.Sleep(Random.Shared.Next(pauseMs / 2, pauseMs));
        }
        return null;
    }

    private void DeclareOutage(ShoalException error)
    {
        if (_outage?.Code != error.Code && !_isDisposed)
            TryLog(() => _logger.Unavailable(error.Message));
        lock (_gate)
        {
            _outage = error;
            FailWaiting(() => Copy(error));
        }
    }

    private void Adopt(Connection connection)
    {
        // What was computed in the outage hears of no changes.
        if (_outage is not null)
            _tracker?.InvalidateAll();
        lock (_gate)
        {
            ObjectDisposedException.ThrowIf(_isDisposed, this);
            _connection = connection;
            _outage = null;
            _waiting.ForEach(connection.Send);
            _waiting.Clear();
        }
        TryLog(() => _logger.Connected(connection.Node));
    }

    private void Watch(Connection connection)
    {
        var interval = TimeSpan.FromMilliseconds(Math.Min(500, _options.NodeTimeout.TotalMilliseconds / 4));
        Request? heartbeat = null;
        var count = 0L;
        while (!connection.Closed.Wait(interval))
        {
            connection.CloseIfSilent();
            if (heartbeat is { Task.IsCompleted: false })
                continue;
            if (heartbeat?.Task.Result is [_, var slots])
                _dialer.Learn(connection.Node, slots);
            heartbeat = new(++count % HeartbeatsPerDiscovery == 0 ? [["PING"], Dialer.ListNodes] : [["PING"]]);
            connection.Send(heartbeat);
        }
    }

    private void Abandon(Connection connection)
    {
        _tracker?.InvalidateAll();
        var reason = connection.Closed.Result;
        lock (_gate)
        {
            _connection = null;
            if (_isDisposed)
                return;
            _waiting.AddRange(connection.Unanswered());
            _waiting.ForEach(request => request.IsRetry = true);
            // The oldest request may be the cause, and must not take down one connection after another.
            if (_waiting is [var oldest, ..] && ++oldest.Failures >= MaxFailures)
                oldest.Fail(new ShoalException(ShoalException.Unavailable, $"The request failed {MaxFailures} times: {reason.Message}", reason));
        }
        TryLog(() => _logger.Disconnected(connection.Node, reason.Message));
    }

    private void FailWaiting(Func<Exception> error)
    {
        _waiting.ForEach(request => request.Fail(error()));
        _waiting.Clear();
    }

    private static void TryLog(Action log)
    {
        try
        {
            log();
        }
        catch (AggregateException)
        {
            // A provider has failed, as that of a test does once the test is over. On this thread, it would end the process.
        }
    }

    // Throwing an exception changes its stack trace, so requests cannot share one.
    private static ShoalException Copy(ShoalException error) => new(error.Code, error.Message, error.InnerException);

    private static ObjectDisposedException Disposed() => new("Shoal.Cache");

    private ShoalException TimedOut() => new(ShoalException.Unavailable, $"No node answered within {_options.RequestTimeout.TotalSeconds} s.");
}
