using System.Net;
using System.Net.Sockets;
using System.Security.Cryptography;
using System.Security.Cryptography.X509Certificates;
using System.Text;

namespace Shoal.Cache.Tests;

/// <summary>Logins, TLS, and peers that misbehave.</summary>
internal static class ConnectionTests
{
    private static readonly string[] AppUser = ["--user", "app", "on", ">pw", "~*", "+@all"];

    /// <summary>The rights are those that the manual lists.</summary>
    public static async Task AnAclUserNeedsOnlyItsPrefix(Fixture f)
    {
        f.Ask($"ACL SETUSER shop on >p@ss,: ~{f.Prefix}* +@read +@write +@connection -@dangerous +eval +time +cluster|slots");
        void AsShop(ShoalCacheOptions options) => options.Nodes = $"redis://shop:p%40ss%2C:@{new Uri(f.Url(0)).Authority}";
        var cache = f.Hybrid(0, AsShop);
        await cache.Load("k", "v", tags: ["t"]);
        await cache.Warm("k", "v");
        await cache.SetAsync("k", "new", tags: ["t"]);
        await cache.RemoveByTagAsync("t");
        Equal(null, await cache.Peek("k"));
        var sessions = f.Distributed(0, AsShop);
        sessions.SetString("s", "v", new() { SlidingExpiration = Seconds(100), AbsoluteExpirationRelativeToNow = Seconds(200) });
        Equal("v", sessions.GetString("s"));

        f.Ask("ACL SETUSER shop resetkeys");
        await Fails<ShoalException>("NOPERM", () => cache.Load("k", "v"));
        await Fails<ShoalException>("WRONGPASS", () => f.Hybrid(0, options => options.Password = "wrong").Load("k", "v"));
        await Fails<ShoalException>("needs a password", () => f.Hybrid(0, options => options.Nodes = new Uri(f.Url(0)).Authority).Load("k", "v"));
    }

    public static Task TlsOnOneNode() => UsesTls(1);

    public static Task TlsThroughAFailover() => UsesTls(3);

    private static async Task UsesTls(int nodes)
    {
        using var folder = new TempFolder();
        using var key = ECDsa.Create(ECCurve.NamedCurves.nistP256);
        var request = new CertificateRequest("CN=test", key, HashAlgorithmName.SHA256);
        var names = new SubjectAlternativeNameBuilder();
        names.AddDnsName("localhost");
        request.CertificateExtensions.Add(names.Build());
        using var certificate = request.CreateSelfSigned(DateTimeOffset.Now.AddDays(-1), DateTimeOffset.Now.AddDays(1));
        var pem = $"{folder.Path}/node.pem";
        File.WriteAllLines(pem, [certificate.ExportCertificatePem(), key.ExportPkcs8PrivateKeyPem()]);
        using var f = new Fixture(nodes, ["--tls-cert-file", pem, "--tls-key-file", pem, "--tls-ca-cert-file", pem, .. AppUser]);

        void Trust(ShoalCacheOptions options) => options.Tls = tls =>
        {
            tls.ClientCertificates = [certificate];
            tls.CertificateChainPolicy = new()
            {
                TrustMode = X509ChainTrustMode.CustomRootTrust,
                CustomTrustStore = { certificate },
                RevocationMode = X509RevocationMode.NoCheck,
            };
        };
        void ByName(ShoalCacheOptions options) => options.Nodes = $"rediss://app:pw@localhost:{new Uri(f.Url(0)).Port}";
        await Fails<ShoalException>("UntrustedRoot", () => f.Distributed(0, ByName).GetAsync("k"));
        await Fails<ShoalException>("NameMismatch", () => f.Hybrid(0, Trust).Load("k", "v"));

        var cache = f.Hybrid(0, (Action<ShoalCacheOptions>)Trust + ByName);
        var page = new string('x', 900_000);
        await cache.SetAsync("k", page, With(DisableLocalCache));
        if (nodes > 1)
            f.Own(f.Silence(0));
        That(await cache.Peek("k") == page);
    }

    public static async Task FollowsNewAddressesButNotIntoAnotherCluster()
    {
        using Fixture f = new(3, AppUser), foreign = new(1, AppUser);
        async Task Announce(Fixture ports)
        {
            for (var node = 1; node < 3; node++)
            {
                var port = new Uri(ports.Url(node)).Port;
                f.Ask($"CONFIG SET cluster-announce-client-port {port}", node);
                var id = f.Ask("CLUSTER MYID", node);
                await Eventually(() => f.Ask("CLUSTER NODES").Contains($"{id} 127.0.0.1:{port}@"));
            }
        }
        await Announce(foreign);
        var cache = f.Distributed(0, options => options.Nodes = $"redis://app:pw@{new Uri(f.Url(0)).Authority}");
        await cache.SetStringAsync("k", "v");
        using (f.Silence(0))
            await Fails<ShoalException>("another cluster", () => cache.GetAsync("k"));
        await Eventually(() => cache.GetAsync("k").ContinueWith(read => read.IsCompletedSuccessfully, TaskScheduler.Default));

        await Announce(f);
        // When the client asks for the second time, it has dealt with the first reply.
        f.Ask("CONFIG RESETSTAT");
        await Eventually(() => f.Ask("INFO commandstats").Contains("cluster|slots:calls=2"));
        f.Server.KillNode(0);
        Equal("v", await cache.GetStringAsync("k"));
    }

    /// <summary>A listener whose backlog is full ignores new connections, as a dead machine does.</summary>
    public static async Task ConnectingTimesOutAndLeavesNoThread()
    {
        using var listener = new TcpListener(IPAddress.Loopback, 0);
        listener.Start(backlog: 0);
        using var filler = new TcpClient();
        filler.Connect((IPEndPoint)listener.LocalEndpoint);
        using (var cache = new ShoalDistributedCache(new() { Nodes = $"{listener.LocalEndpoint}", NodeTimeout = Seconds(0.5) }))
            await Fails<ShoalException>("timed out", () => cache.GetAsync("k"));
        await Eventually(() => !HasClientThreads());
    }

    public static async Task MalformedRepliesGiveAnError()
    {
        string[] replies = ["HTTP/1.1 400 Bad Request\r\n", "$99999999999\r\n", "$1\r\nabc\r\n", string.Concat(Enumerable.Repeat("*1\r\n", 99))];
        await Task.WhenAll(replies.Select(async reply =>
        {
            using var listener = new TcpListener(IPAddress.Loopback, 0);
            listener.Start();
            _ = AnswerAll(listener, reply);
            using var cache = new ShoalDistributedCache(new() { Nodes = $"{listener.LocalEndpoint}" });
            await Fails<ShoalException>("not RESP3", () => cache.GetAsync("k"));
        }));
    }

    private static async Task AnswerAll(TcpListener listener, string reply)
    {
        while (true)
        {
            using var peer = await listener.AcceptTcpClientAsync();
            var stream = peer.GetStream();
            await stream.WriteAsync(Encoding.ASCII.GetBytes(reply));
            await stream.CopyToAsync(Stream.Null).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        }
    }

    public static async Task ARequestThatBreaksConnectionsFailsAlone()
    {
        using var f = new Fixture(1, "--proto-max-bulk-len", "1mb");
        var cache = f.Distributed();
        var tooLarge = cache.SetAsync("large", new byte[8 << 20]);
        await cache.SetStringAsync("k", "v");
        await Fails<ShoalException>("", () => tooLarge);
        Equal("v", await cache.GetStringAsync("k"));
    }

    public static async Task DisposingEndsCallsConnectionsAndThreads()
    {
        using var f = new Fixture(1);
        var cache = f.Hybrid();
        await cache.SetAsync("k", "v");
        Equal(true, HasClientThreads());
        using (f.Silence(0))
        {
            var pending = cache.RemoveAsync("other").AsTask();
            cache.Dispose();
            await Fails<ObjectDisposedException>("", () => pending);
            await Fails<ObjectDisposedException>("", () => cache.Peek("k"));
            await Eventually(() => !HasClientThreads());
        }
        await Eventually(() => !f.Ask("CLIENT LIST").Contains("Shoal.Cache"));
    }

    private static bool HasClientThreads() => Directory.GetDirectories("/proc/self/task").Any(thread => LocalTests.Status(thread).Contains("(Shoal "));
}
