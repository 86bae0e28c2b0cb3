namespace Shoal.Cache.Tests;

/// <summary>This program in another process. It prints one line, and ends when its standard input closes.</summary>
internal sealed class Child : IDisposable
{
    private readonly Process _process;

    public Child(string[] role, params (string Name, string Value)[] variables)
    {
        var start = new ProcessStartInfo(Environment.ProcessPath!, [typeof(Child).Assembly.Location, "--child", .. role])
        {
            RedirectStandardInput = true,
            RedirectStandardOutput = true,
        };
        foreach (var (name, value) in variables)
            start.Environment[name] = value;
        _process = Process.Start(start)!;
        Line = _process.StandardOutput.ReadLine() ?? throw new InvalidOperationException("The child has ended");
    }

    public string Line { get; }

    public void Kill()
    {
        _process.Kill();
        _process.WaitForExit();
    }

    public void Dispose()
    {
        Kill();
        _process.Dispose();
    }

    public static async Task Play(string[] role)
    {
        try
        {
            Console.WriteLine(role switch
            {
                ["server"] => Pids(ShoalLocal.Start()),
                ["cluster"] => Pids(Fixture.StartServer(3)),
                ["shared", var folder] => Pids(ShoalLocal.Shared(folder)),
                ["site", var url, var folder] => await SiteTests.Site.Start(url, folder),
                ["loader", var url, var prefix] => await BeginEndlessLoad(url, prefix),
                ["starved", var url] => UseWithoutThreadPool(url),
                _ => throw new ArgumentException("Unknown role"),
            });
        }
        catch (ShoalLocalException error)
        {
            Console.WriteLine(error.Message);
        }
        Console.In.ReadToEnd();
    }

    private static string Pids(ShoalLocal server) => string.Join(' ', server.Nodes.Select(node => node.ProcessId));

    private static async Task<string> BeginEndlessLoad(string url, string prefix)
    {
        var loader = new SlowLoader();
        _ = loader.Load(new ShoalHybridCache(new() { Nodes = url, KeyPrefix = prefix, LockTimeout = Seconds(3) }), "k");
        await loader.Started;
        return "loading";
    }

    private static string? UseWithoutThreadPool(string url)
    {
        That(ThreadPool.SetMinThreads(1, 1) && ThreadPool.SetMaxThreads(1, 1));
        ThreadPool.QueueUserWorkItem(_ => Thread.Sleep(Timeout.Infinite));
        using var cache = new ShoalDistributedCache(new() { Nodes = url, RequestTimeout = TimeSpan.FromHours(1) });
        cache.SetString("starved", "served");
        return cache.GetString("starved");
    }
}
