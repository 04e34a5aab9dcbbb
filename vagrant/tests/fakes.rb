# Fake providers, guests and download servers, loaded as the user's own Vagrantfile.
#
# A guest is a set of files in its machine's directory. Everything that happens is printed.

require "vagrant/util/downloader"

module Fakes
  KUBECONFIG = <<~YAML
    clusters: [{name: skiff, cluster: {server: "https://127.0.0.1:6443"}}]
    users: [{name: skiff-admin, user: {token: fresh}}]
    contexts: [{name: skiff, context: {cluster: skiff, user: skiff-admin}}]
    current-context: skiff
  YAML

  # Serves https://HOST/PATH from VAGRANT_HOME/served/HOST/PATH.
  module LocalDownloads
    def initialize(source, *rest)
      puts "request: #{source}"
      super(source.sub(%r{\Ahttps?://}, "file://#{Vagrant.user_data_path}/served/"), *rest)
    end
  end
  Vagrant::Util::Downloader.prepend(LocalDownloads)

  class Provider < Vagrant.plugin("2", :provider)
    def initialize(machine)
      @machine = machine
      @halted = machine.data_dir.join("halted")
    end

    def state
      id = @halted.exist? ? :poweroff : :running
      id = :not_created unless @machine.id
      Vagrant::MachineState.new(id, id.to_s, id.to_s)
    end

    def action(name)
      steps = Vagrant::Action::Builder.new
      steps.use(Vagrant::Action::Builtin::HandleBox) if name == :up && !@machine.id
      steps.use(Vagrant::Action::Builtin::Provision) if %i[up provision].include?(name)
      steps.use(->(_) { act(name) })
    end

    def act(name)
      case name
      when :up
        puts "boot: #{@machine.name} from #{@machine.box&.name}, MAC #{@machine.config.vm.base_mac}"
        @machine.id = @machine.name
        FileUtils.rm_f(@halted)
      when :halt then @halted.write("")
      when :destroy then @machine.id = nil
      end
    end
  end

  class Communicator < Vagrant.plugin("2", :communicator)
    def initialize(machine)
      @name = machine.name
      @member = machine.data_dir.join("member")
      @group = machine.env.local_data_path.join("group")
    end

    def test(command, _options = nil)
      !command.include?("/var/lib/skiff") || @member.exist?
    end

    def sudo(script, _options = nil)
      case script
      when /print-architecture/ then yield :stdout, "amd64\n"
      when /echo stranger/ then yield :stdout, "stranger\n" unless @member.exist?
      when /skiff kubeconfig/ then yield :stdout, KUBECONFIG
      when /member list/ then yield :stdout, @group.read
      when /member remove \d+/ then puts "#{@name} runs: #{$&}"
      when /provision (server|agent) .*/
        puts "#{@name} runs: #{$&}"
        @member.write("")
        @group.write("#{@name[/\d+/]} #{@name} #{script[/--node-ip (\S+)/, 1]}:6443 voter\n", mode: "a")
      end
      0
    end
  end

  class Plugin < Vagrant.plugin("2")
    name "fakes"
    %i[virtualbox libvirt parallels].each { |name| provider(name) { Provider } }
    communicator(:fake) { Communicator }
  end
end

Vagrant.configure("2") { |config| config.vm.communicator = :fake }
