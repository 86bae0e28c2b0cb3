using System.Globalization;

namespace Shoal.Cache.Resp;

/// <summary>Parses RESP3 from a blocking stream, and reports each arrival of bytes.</summary>
internal sealed class ReplyReader(Stream stream, Action onProgress)
{
    private const int MaxDepth = 16;

    private readonly byte[] _buffer = new byte[64 << 10];
    private int _start;
    private int _end;

    public Reply Read(int depth = 0)
    {
        var line = ReadLine();
        if (line.IsEmpty || depth > MaxDepth)
            throw Malformed();
        var kind = (char)line[0];
        var rest = line[1..];
        return new(kind, kind switch
        {
            '_' => null,
            ':' => Number(rest),
            '+' or '-' or ',' or '#' or '(' => rest.ToArray(),
            '$' or '=' or '!' => ReadBytes(Length(rest)),
            '*' or '~' or '>' => ReadItems(Length(rest), depth),
            '%' => ReadItems(2L * Length(rest), depth),
            _ => throw Malformed(),
        });
    }

    private Reply[] ReadItems(long count, int depth)
    {
        var items = new List<Reply>();
        while (items.Count < count)
            items.Add(Read(depth + 1));
        return [.. items];
    }

    private byte[] ReadBytes(int length)
    {
        var bytes = GC.AllocateUninitializedArray<byte>(length);
        var filled = Math.Min(length, _end - _start);
        _buffer.AsSpan(_start, filled).CopyTo(bytes);
        _start += filled;
        while (filled < length)
            filled += Receive(bytes.AsSpan(filled));
        return ReadLine().IsEmpty ? bytes : throw Malformed();
    }

    private ReadOnlySpan<byte> ReadLine()
    {
        while (true)
        {
            var unread = _buffer.AsSpan(_start.._end);
            var length = unread.IndexOf("\r\n"u8);
            if (length >= 0)
            {
                _start += length + 2;
                return unread[..length];
            }
            if (unread.Length == _buffer.Length)
                throw Malformed();
            unread.CopyTo(_buffer);
            _start = 0;
            _end = unread.Length + Receive(_buffer.AsSpan(unread.Length));
        }
    }

    private int Receive(Span<byte> target)
    {
        var count = stream.Read(target);
        if (count == 0)
            throw new EndOfStreamException("The node closed the connection.");
        onProgress();
        return count;
    }

    private static long Number(ReadOnlySpan<byte> text) =>
        long.TryParse(text, CultureInfo.InvariantCulture, out var number) ? number : throw Malformed();

    private static int Length(ReadOnlySpan<byte> text)
    {
        var length = Number(text);
        return length >= 0 && length <= Array.MaxLength ? (int)length : throw Malformed();
    }

    private static IOException Malformed() => new("The reply is not RESP3.");
}
