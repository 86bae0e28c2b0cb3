using System.Globalization;

namespace Shoal.Cache.Resp;

/// <summary>The parts of <see cref="ShoalCacheOptions.Nodes"/>. What one URL says of TLS, login and database holds for all nodes.</summary>
internal sealed class ConnectionString
{
    public ConnectionString(string text)
    {
        foreach (var part in text.Split(',', StringSplitOptions.TrimEntries))
        {
            var hasScheme = part.Contains("://", StringComparison.Ordinal);
            if (!hasScheme && part.Contains('=') && !part.Contains('@'))
                throw Invalid("looks like an option of StackExchange.Redis. Write redis[s]://user:password@host:port/database");
            if (!Uri.TryCreate(hasScheme ? part : $"redis://{part}", UriKind.Absolute, out var url)
                || url is not { Scheme: "redis" or "rediss", Host.Length: > 0, Port: not 0, Query: "", Fragment: "" })
            {
                throw Invalid("is neither host:port nor redis[s]://user:password@host:port/database");
            }
            var login = url.UserInfo.Split(':', 2);
            User = Merge(User, login[0], "user");
            Password = Merge(Password, login.ElementAtOrDefault(1), "password");
            Database = Merge(Database, url.AbsolutePath.TrimStart('/'), "database");
            if (Database is not null && !int.TryParse(Database, NumberStyles.None, CultureInfo.InvariantCulture, out _))
                throw Invalid("has a database that is not a number");
            UsesTls |= url.Scheme == "rediss";
            Seeds.Add(new(url.IdnHost, url.Port < 0 ? 6379 : url.Port, url.IdnHost));
        }
    }

    public List<Node> Seeds { get; } = [];

    public string? User { get; }

    public string? Password { get; }

    public string? Database { get; }

    public bool UsesTls { get; }

    private string? Merge(string? known, string? escaped, string what)
    {
        if (string.IsNullOrEmpty(escaped))
            return known;
        var value = Uri.UnescapeDataString(escaped);
        return known is null || known == value ? value : throw Invalid($"has another {what} than those before it");
    }

    // The text is not quoted, as it may hold a password.
    private ArgumentException Invalid(string problem) => new($"Address {Seeds.Count + 1} of Nodes {problem}.");
}

/// <summary>Where a node listens, and the name that its certificate must have.</summary>
internal sealed record Node(string Host, int Port, string TlsName)
{
    public override string ToString() => Host.Contains(':') ? $"[{Host}]:{Port}" : $"{Host}:{Port}";
}
