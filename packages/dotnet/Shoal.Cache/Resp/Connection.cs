using System.Globalization;
using System.Net.Sockets;

namespace Shoal.Cache.Resp;

/// <summary>Hears what CLIENT TRACKING says.</summary>
internal interface ITracker
{
    void Invalidate(string serverKey);

    void InvalidateAll();

    /// <summary>The node has shown that it is alive, so cached values may be used until this tick count.</summary>
    void TrustUntil(long ms);
}

/// <summary>
/// A pipelined connection to one node. It reads and writes on threads of its own, so a starved thread pool neither delays
/// invalidations nor makes the node look silent.
/// </summary>
internal sealed class Connection
{
    private const int ChunkBytes = 64 << 10;

    private readonly Socket _socket;
    private readonly Stream _stream;
    private readonly ITracker? _tracker;
    private readonly TimeSpan _timeout;
    private readonly TaskCompletionSource<Exception> _closed = new();

    // Guards both queues and closing, and wakes the writer.
    private readonly object _gate = new();
    private readonly Queue<Request> _unsent = new();
    private readonly Queue<Request> _sent = new();
    private long _progressMs = Environment.TickCount64;

    public Connection(Node node, Socket socket, Stream stream, ITracker? tracker, TimeSpan timeout)
    {
        Node = node;
        _socket = socket;
        _stream = stream;
        _tracker = tracker;
        _timeout = timeout;
        StartThread("Shoal reader", ReadReplies);
        StartThread("Shoal writer", WriteRequests);
    }

    public Node Node { get; }

    /// <summary>Completes with the reason. No request is answered after that.</summary>
    public Task<Exception> Closed => _closed.Task;

    /// <summary>Queues a request. If the connection has closed, it stays for <see cref="Unanswered"/>.</summary>
    public void Send(Request request)
    {
        lock (_gate)
        {
            _unsent.Enqueue(request);
            Monitor.Pulse(_gate);
        }
    }

    /// <summary>Sends commands, and blocks until their replies have come.</summary>
    public Reply[] Ask(params Argument[][] commands)
    {
        var request = new Request(commands);
        Send(request);
        if (Task.WaitAny([request.Task, Closed], _timeout) == 0)
            return request.Task.Result;
        Close(Silence());
        throw Closed.Result;
    }

    public void CloseIfSilent()
    {
        if (Environment.TickCount64 - Volatile.Read(ref _progressMs) > _timeout.TotalMilliseconds)
            Close(Silence());
    }

    public void Close(Exception reason)
    {
        lock (_gate)
        {
            if (!_closed.TrySetResult(reason))
                return;
            Monitor.Pulse(_gate);
        }
        // A reset discards what the kernel has yet to deliver, which would otherwise arrive after its retry.
        _socket.Close(timeout: 0);
    }

    /// <summary>The requests that a closed connection leaves, oldest first.</summary>
    public Request[] Unanswered()
    {
        lock (_gate)
            return [.. _sent, .. _unsent];
    }

    private TimeoutException Silence() => new($"The node was silent for {_timeout.TotalSeconds} s.");

    private void NoteProgress() => Volatile.Write(ref _progressMs, Environment.TickCount64);

    private void StartThread(string name, Action work)
    {
        void Run()
        {
            try
            {
                work();
            }
            catch (Exception error)
            {
                Close(error);
                _stream.Dispose();
            }
        }
        new Thread(Run) { Name = name, IsBackground = true }.UnsafeStart();
    }

    private void ReadReplies()
    {
        var reader = new ReplyReader(_stream, NoteProgress);
        var replies = new List<Reply>();
        while (true)
        {
            var reply = reader.Read();
            if (reply.IsPush)
            {
                Notify(reply.Items);
                continue;
            }
            replies.Add(reply);
            lock (_gate)
            {
                ObjectDisposedException.ThrowIf(Closed.IsCompleted, this);
                // Another node may be able to serve the request.
                if (reply.ErrorCode is "CLUSTERDOWN" or "LOADING")
                    reply.ThrowIfError();
                if (!_sent.TryPeek(out var request))
                    throw new IOException(reply.ErrorMessage ?? "The node sent a reply without a request.");
                if (replies.Count < request.Commands.Length)
                    continue;
                // The reply may have been delayed, so it only proves that the node was alive when the request was made.
                _tracker?.TrustUntil(request.CreatedMs + (long)_timeout.TotalMilliseconds);
                _sent.Dequeue().TrySetResult([.. replies]);
            }
            replies.Clear();
        }
    }

    private void Notify(Reply[] push)
    {
        if (_tracker is null || push is not [{ Text: "invalidate" }, var keys])
            return;
        if (keys.IsNull)
        {
            _tracker.InvalidateAll();
            return;
        }
        foreach (var key in keys.Items)
            _tracker.Invalidate(key.Text);
    }

    private void WriteRequests()
    {
        var output = new BufferedStream(_stream, ChunkBytes);
        while (WaitForRequests())
        {
            while (TakeRequest() is { } request)
                Write(output, request);
            output.Flush();
        }
    }

    private bool WaitForRequests()
    {
        lock (_gate)
        {
            while (_unsent.Count == 0 && !Closed.IsCompleted)
                Monitor.Wait(_gate);
            return !Closed.IsCompleted;
        }
    }

    private Request? TakeRequest()
    {
        lock (_gate)
        {
            while (_unsent.TryDequeue(out var request))
            {
                // Its caller has given up.
                if (request.Task.IsCompleted)
                    continue;
                _sent.Enqueue(request);
                return request;
            }
            return null;
        }
    }

    private void Write(BufferedStream output, Request request)
    {
        foreach (var command in request.Commands)
        {
            WriteHeader(output, '*', command.Length);
            foreach (var argument in command)
            {
                var rest = (request.IsRetry ? argument.BytesInRetry : argument.Bytes).AsSpan();
                WriteHeader(output, '$', rest.Length);
                for (; rest.Length > ChunkBytes; rest = rest[ChunkBytes..])
                {
                    output.Write(rest[..ChunkBytes]);
                    // A node that is still receiving the oldest request owes no reply.
                    if (IsOldest(request))
                        NoteProgress();
                }
                output.Write(rest);
                output.Write("\r\n"u8);
            }
        }
    }

    private bool IsOldest(Request request)
    {
        lock (_gate)
            return _sent.TryPeek(out var oldest) && oldest == request;
    }

    private static void WriteHeader(BufferedStream output, char kind, int count)
    {
        Span<byte> digits = stackalloc byte[10];
        count.TryFormat(digits, out var length, provider: CultureInfo.InvariantCulture);
        output.WriteByte((byte)kind);
        output.Write(digits[..length]);
        output.Write("\r\n"u8);
    }
}
